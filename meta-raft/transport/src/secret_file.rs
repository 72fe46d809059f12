//! The permissions that a file with a secret may have.

/// Whether a file with this mode gives too many users access to a secret.
///
/// The group may read a file that nobody may write (mode 0440). Kubernetes and systemd provide
/// secrets in this way, and the service cannot change their mode. Mode 0640 is rejected, because
/// a umask of 027 produces it by accident.
pub fn is_exposed(mode: u32) -> bool {
    let forbidden = if mode & 0o200 == 0 { 0o037 } else { 0o077 };
    mode & forbidden != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_may_read_a_secret_only_if_the_file_is_read_only() {
        for mode in [0o400, 0o600, 0o440, 0o040, 0o100_440] {
            assert!(!is_exposed(mode), "{mode:o}");
        }
        for mode in [0o640, 0o660, 0o460, 0o444, 0o404, 0o644, 0o402] {
            assert!(is_exposed(mode), "{mode:o}");
        }
    }
}

//! [`Access`]: the open volumes of a sync, and how it writes to a bucket.

use heliofs_sdk::internal::blocking::Inode;
use heliofs_sdk::{Error, ErrorKind, Result, Volume};

use super::Options;
use super::files::Files;
use super::place::Role;
use crate::volume::storage::ServerSideEncryption;

/// What a job needs beside the addresses of its ends.
///
/// For a `helio://` address, open the volume that [`split_volume_url`] names, and close it after
/// the job has run. Turn off [`heliofs_sdk::Config::cache_writes`] for the destination, so that
/// [`Options::check_new`] reads what was stored.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Access {
    /// The volume of the source.
    pub source_volume: Option<Volume>,
    /// The volume of the destination.
    pub destination_volume: Option<Volume>,
    /// The server-side encryption of objects in a destination bucket.
    pub sse: Option<ServerSideEncryption>,
    /// Their storage class, on S3 and GCS.
    pub storage_class: Option<String>,
}

impl Access {
    pub(super) fn files(&self, role: Role, options: &Options) -> Result<Files> {
        let (volume, is_changed) = match role {
            Role::Source => (&self.source_volume, options.rules.delete_src),
            Role::Destination => (&self.destination_volume, true),
        };
        let name = role.name();
        let volume = volume.as_ref().ok_or_else(|| {
            Error::usage(format!("the volume of {name} is not open"))
                .hint("pass it to `prepare_with` in `sync::Access`")
        })?;
        let welcome = Inode::root(volume).welcome();
        if is_changed && !options.dry_run && (welcome.mirror || welcome.read_only) {
            let hint = if welcome.mirror {
                "it is a mirror, so name the cluster that writes the volume"
            } else {
                "use an access token that may write"
            };
            let error = Error::new(format!("{name} is read-only, but the sync would change it"));
            return Err(error.with_kind(ErrorKind::ReadOnly).hint(hint));
        }
        Ok(Files::of(volume))
    }
}

/// Splits `helio://HOST/VOLUME/PATH` into the volume's URL and the path, which may be empty. In a
/// list of clusters, the path follows the last one. Other addresses give `None`.
pub fn split_volume_url(url: &str) -> Option<(&str, &str)> {
    let last = url.strip_prefix("helio://")?.rsplit(",helio://").next()?;
    let path = last
        .match_indices('/')
        .nth(1)
        .map_or(0, |(at, _)| last.len() - at);
    Some(url.split_at(url.len() - path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_follows_the_volume_of_the_last_cluster() {
        for volume in ["helio://a:1,b/v", "helio://a/v,helio://[::1]:2/v"] {
            for path in ["", "/", "/x,y/z/"] {
                let url = format!("{volume}{path}");
                assert_eq!(split_volume_url(&url), Some((volume, path)));
            }
        }
        assert_eq!(split_volume_url("s3://a/v/x"), None);
    }
}

//! Converts Kubernetes quantities to bytes.

/// The bytes of a quantity such as `10Gi`, `1500M` or `1e9`, rounded up. `None` if it is malformed,
/// negative or too large.
pub(super) fn bytes(quantity: &str) -> Option<i64> {
    let end = quantity.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, suffix) = quantity.split_at(end.unwrap_or(quantity.len()));
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let position = |all: [&str; 6]| {
        all.iter()
            .zip(1..)
            .find(|it| *it.0 == suffix)
            .map(|it| it.1)
    };
    let (shift, exponent): (i32, i32) = match suffix {
        "" => (0, 0),
        "m" => (0, -3),
        _ => position(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"])
            .map(|step| (10 * step, 0))
            .or_else(|| position(["k", "M", "G", "T", "P", "E"]).map(|step| (0, 3 * step)))
            .or_else(|| Some((0, suffix.strip_prefix(['e', 'E'])?.parse().ok()?)))?,
    };
    let digits = format!("{whole}{fraction}")
        .parse::<u128>()
        .ok()?
        .checked_mul(1 << shift)?;
    let exponent = exponent.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10u128.checked_pow(exponent.unsigned_abs())?;
    match exponent < 0 {
        true => digits.div_ceil(scale).try_into().ok(),
        false => digits.checked_mul(scale)?.try_into().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_quantity_is_rounded_up_to_bytes() {
        for (text, expected) in [
            ("123", 123),
            ("10Gi", 10 << 30),
            ("1.5Ki", 1536),
            ("1500M", 1_500_000_000),
            ("1E", 1_000_000_000_000_000_000),
            ("12e6", 12_000_000),
            ("1288490188800m", 1_288_490_189),
        ] {
            assert_eq!(bytes(text), Some(expected), "{text}");
        }
        for text in ["", "-1", "Gi", "1Zi", "8Ei", "1e99", "1.2.3"] {
            assert_eq!(bytes(text), None, "{text}");
        }
    }
}

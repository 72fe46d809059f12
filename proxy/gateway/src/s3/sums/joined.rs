//! The checksum of an object that was uploaded in parts, made of those of its parts: no byte is read for it.

use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::{CrcAlgorithm, checksum_combine};
use s3s::dto::{Checksum, ChecksumAlgorithm, ChecksumType};
use s3s::{S3Result, s3_error};

use super::{NAMES, field, from_line, hasher, to_line, unbase64, unknown};
use crate::objects::parts::Part;

fn crc(name: &str) -> Option<CrcAlgorithm> {
    match name {
        "crc32" => Some(CrcAlgorithm::Crc32IsoHdlc),
        "crc32c" => Some(CrcAlgorithm::Crc32Iscsi),
        "crc64nvme" => Some(CrcAlgorithm::Crc64Nvme),
        _ => None,
    }
}

/// The sum that an upload asks for, as `NAME TYPE`; empty: none.
pub(crate) fn wanted(
    algorithm: Option<&ChecksumAlgorithm>,
    kind: Option<&ChecksumType>,
) -> S3Result<String> {
    let Some(name) = algorithm.map(|it| it.as_str().to_lowercase()) else {
        return match kind {
            None => Ok(String::new()),
            Some(_) => Err(s3_error!(
                InvalidRequest,
                "The x-amz-checksum-type header can only be used with the x-amz-checksum-algorithm header."
            )),
        };
    };
    if !NAMES.contains(&&name[..]) {
        return Err(unknown(&name));
    }
    let kind = match kind.map(ChecksumType::as_str) {
        None | Some(ChecksumType::COMPOSITE) if name != "crc64nvme" => ChecksumType::COMPOSITE,
        None | Some(ChecksumType::FULL_OBJECT) if crc(&name).is_some() => ChecksumType::FULL_OBJECT,
        _ => {
            return Err(s3_error!(
                InvalidRequest,
                "{name} does not support this checksum type"
            ));
        }
    };
    Ok(format!("{name} {kind}"))
}

/// What [`wanted`] was made of, with the default type filled in.
pub(crate) fn shown(wanted: &str) -> (Option<ChecksumAlgorithm>, Option<ChecksumType>) {
    let both = wanted.split_once(' ');
    both.map(|(name, kind)| (name.to_uppercase().into(), kind.to_owned().into()))
        .unzip()
}

/// That sum, as a line. `None`: none is wanted, or a part came without it.
fn of_parts(wanted: &str, parts: &[Part]) -> Option<String> {
    let (name, kind) = wanted.split_once(' ')?;
    let sum = |part: &Part| unbase64(field(&mut from_line(&part.sums), name).as_ref()?);
    let sums: Vec<Vec<u8>> = parts.iter().map(sum).collect::<Option<_>>()?;
    if kind == ChecksumType::COMPOSITE {
        let mut hasher = hasher(name);
        hasher.update(&sums.concat());
        return Some(format!("{}-{}", to_line(hasher.finalize()), parts.len()));
    }
    let algorithm = crc(name)?;
    let whole = sums.iter().zip(parts).fold(0, |before, (sum, part)| {
        let sum = sum.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        checksum_combine(algorithm, before, sum, part.attr.size)
    });
    let unused = 8usize.checked_sub(sums.first()?.len())?;
    Some(format!(
        "{name}:{}",
        BASE64_STANDARD.encode(&whole.to_be_bytes()[unused..])
    ))
}

/// The object's sums as a line, if what the client says of each part and of the whole is true.
///
/// Errors: `InvalidPart`, `BadDigest`; `InvalidRequest` for a sum of the whole that can't be checked.
pub(crate) fn check(
    wanted: &str,
    parts: &[Part],
    of_each: Vec<Checksum>,
    of_whole: Checksum,
) -> S3Result<String> {
    for (part, said) in parts.iter().zip(of_each.into_iter().map(to_line)) {
        if !said.is_empty() && said != part.sums {
            return Err(s3_error!(
                InvalidPart,
                "part {} was not uploaded with this checksum",
                part.number
            ));
        }
    }
    let said = to_line(of_whole);
    let found = of_parts(wanted, parts);
    // In an upload that began without a checksum, S3 takes no such header for that of the object.
    let (Some((name, _)), false) = (said.split_once(':'), wanted.is_empty()) else {
        return Ok(found.unwrap_or_default());
    };
    match found {
        // The number of parts may be left out.
        Some(found) if found == said || found.split('-').next() == Some(&said) => Ok(found),
        Some(_) => Err(s3_error!(
            BadDigest,
            "the {name} of the combined parts does not match"
        )),
        None => Err(s3_error!(
            InvalidRequest,
            "to verify the {name} of the whole object, send that checksum with each part"
        )),
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::v1;

    use super::*;

    fn part(name: &str, bytes: &[u8]) -> Part {
        let mut sum = hasher(name);
        sum.update(bytes);
        Part {
            number: 1,
            etag: String::new(),
            sums: to_line(sum.finalize()),
            attr: v1::Attr {
                size: bytes.len() as u64,
                ..v1::Attr::default()
            },
        }
    }

    #[test]
    fn the_crcs_of_parts_make_that_of_the_whole() {
        for name in ["crc32", "crc32c", "crc64nvme"] {
            let parts = [part(name, b"hel"), part(name, b"lo"), part(name, b"")];
            let wanted = format!("{name} FULL_OBJECT");
            let says = |bytes| {
                check(
                    &wanted,
                    &parts,
                    Vec::new(),
                    from_line(&part(name, bytes).sums),
                )
            };
            assert_eq!(says(b"hello").unwrap(), part(name, b"hello").sums);
            assert!(says(b"lohel").is_err());
            let other = vec![from_line(&parts[1].sums)];
            assert!(check(&wanted, &parts, other, Checksum::default()).is_err());
        }
    }
}

//! Checksums of bodies: computed while they come in, compared with what the client says, and kept for those who read.

pub(super) mod joined;

use axum::http::HeaderMap;
use base64::prelude::{BASE64_STANDARD, Engine};
use s3s::checksum::ChecksumHasher;
use s3s::crypto::Checksum as _;
use s3s::dto::{Checksum, ChecksumAlgorithm, ChecksumType};
use s3s::{S3Error, S3ErrorCode, S3Result, TrailingHeaders, s3_error};

use super::http_status;

/// Each of them as headers call it, behind `x-amz-checksum-`.
const NAMES: [&str; 5] = ["crc32", "crc32c", "crc64nvme", "sha1", "sha256"];

/// A value of a type with a field for each sum, which it gets from another such value.
macro_rules! with_sums {
    ($type:ident { $($field:ident: $value:expr),* $(,)? }, $from:expr) => {
        $type {
            checksum_crc32: $from.checksum_crc32.clone(),
            checksum_crc32c: $from.checksum_crc32c.clone(),
            checksum_crc64nvme: $from.checksum_crc64nvme.clone(),
            checksum_sha1: $from.checksum_sha1.clone(),
            checksum_sha256: $from.checksum_sha256.clone(),
            ..$type { $($field: $value,)* ..$type::default() }
        }
    };
}
pub(super) use with_sums;

pub(super) fn unbase64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(text).ok()
}

/// Computes the sum of this name; none for any other text.
fn hasher(name: &str) -> ChecksumHasher {
    ChecksumHasher {
        crc32: (name == "crc32").then(s3s::crypto::Crc32::new),
        crc32c: (name == "crc32c").then(s3s::crypto::Crc32c::new),
        crc64nvme: (name == "crc64nvme").then(s3s::crypto::Crc64Nvme::new),
        sha1: (name == "sha1").then(s3s::crypto::Sha1::new),
        sha256: (name == "sha256").then(s3s::crypto::Sha256::new),
        ..ChecksumHasher::default()
    }
}

/// Errors: `InvalidRequest`.
pub(super) fn hasher_for(algorithm: &ChecksumAlgorithm) -> S3Result<ChecksumHasher> {
    let name = algorithm.as_str().to_lowercase();
    let is_known = NAMES.contains(&&name[..]);
    is_known
        .then(|| hasher(&name))
        .ok_or_else(|| unknown(&name))
}

fn unknown(name: &str) -> S3Error {
    s3_error!(
        InvalidRequest,
        "{name} is not one of the supported checksums: {}",
        NAMES.join(", ")
    )
}

fn several() -> S3Error {
    s3_error!(
        InvalidRequest,
        "Expecting a single x-amz-checksum- header. Multiple checksum Types are not allowed."
    )
}

/// Rejects several checksums in the trailer before s3s does, which has another code for it than S3.
pub(super) fn check_trailer(headers: &HeaderMap) -> S3Result<()> {
    let names = headers.get("x-amz-trailer").and_then(|it| it.to_str().ok());
    if names.is_some_and(|it| it.matches("x-amz-checksum-").count() > 1) {
        return Err(several());
    }
    Ok(())
}

/// Sums of one body.
pub(super) struct Sums {
    hasher: ChecksumHasher,
    said: Checksum,
    /// Comes behind the body.
    in_trailer: Option<&'static str>,
}

fn field<'a>(sums: &'a mut Checksum, name: &str) -> &'a mut Option<String> {
    match name {
        "crc32" => &mut sums.checksum_crc32,
        "crc32c" => &mut sums.checksum_crc32c,
        "crc64nvme" => &mut sums.checksum_crc64nvme,
        "sha1" => &mut sums.checksum_sha1,
        _ => &mut sums.checksum_sha256,
    }
}

impl Sums {
    /// Those that the request's head names. `said`: with their values, as far as these are there.
    ///
    /// Errors: it names several, or one that can't be.
    pub(super) fn of(headers: &HeaderMap, mut said: Checksum) -> S3Result<Self> {
        let text = |name: &str| {
            let value = headers.get(name).and_then(|value| value.to_str().ok());
            value.unwrap_or_default().to_lowercase()
        };
        let trailer = text("x-amz-trailer");
        let trailers = trailer
            .split(',')
            .map(str::trim)
            .filter(|name| !name.is_empty());
        let known = |header: &str| {
            let name = header.strip_prefix("x-amz-checksum-");
            NAMES
                .into_iter()
                .find(|known| name == Some(known))
                .ok_or_else(|| unknown(header))
        };
        // The client would believe that its sum was checked.
        for header in headers.keys().map(|name| name.as_str()) {
            if !matches!(
                header.strip_prefix("x-amz-checksum-"),
                None | Some("algorithm" | "type" | "mode")
            ) {
                known(header)?;
            }
        }
        let mut named: Vec<&str> = trailers.map(known).collect::<S3Result<_>>()?;
        let in_trailer = named.first().copied();
        named.extend(
            NAMES
                .into_iter()
                .filter(|name| field(&mut said, name).is_some()),
        );
        if named.len() > 1 {
            return Err(several());
        }
        let algorithm = text("x-amz-sdk-checksum-algorithm");
        match named.first() {
            None if !algorithm.is_empty() => {
                return Err(s3_error!(
                    InvalidRequest,
                    "x-amz-sdk-checksum-algorithm specified, but no corresponding x-amz-checksum-* or x-amz-trailer headers were found."
                ));
            }
            Some(name) if !algorithm.is_empty() && algorithm != **name => {
                return Err(s3_error!(
                    InvalidRequest,
                    "Value for x-amz-sdk-checksum-algorithm header is invalid."
                ));
            }
            _ => {}
        }
        for name in &named {
            check_form(name, field(&mut said, name).as_deref())?;
        }
        Ok(Self {
            hasher: hasher(named.first().unwrap_or(&"")),
            said,
            in_trailer,
        })
    }

    /// Of a request that the library has not taken apart.
    pub(super) fn of_head(headers: &HeaderMap) -> S3Result<Self> {
        let mut said = Checksum::default();
        for name in NAMES {
            let value = headers.get(format!("x-amz-checksum-{name}"));
            *field(&mut said, name) =
                value.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
        Self::of(headers, said)
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
    }

    /// At the end of the body. Errors: `BadDigest`, and what is wrong with the trailer.
    pub(super) fn check(self, trailer: Option<&TrailingHeaders>) -> S3Result<Checksum> {
        let (mut said, mut found) = (self.said, self.hasher.finalize());
        if let Some(name) = self.in_trailer {
            let trailer = trailer.and_then(TrailingHeaders::take).unwrap_or_default();
            let value = trailer.get(format!("x-amz-checksum-{name}"));
            let Some(value) = value.and_then(|value| value.to_str().ok()) else {
                let Ok(code) = "MalformedTrailerError".parse::<S3ErrorCode>();
                let text = "The request contained trailing data that was not well-formed or did not conform to our published schema.";
                let mut error = S3Error::with_message(code, text);
                error.set_status_code(http_status(400));
                return Err(error);
            };
            check_form(name, Some(value))?;
            *field(&mut said, name) = Some(value.to_owned());
        }
        for name in NAMES {
            let (said, found) = (field(&mut said, name), field(&mut found, name));
            if said.is_some() && said != found {
                let name = name.to_uppercase();
                return Err(s3_error!(
                    BadDigest,
                    "The {name} you specified did not match the calculated checksum."
                ));
            }
        }
        Ok(found)
    }
}

/// Errors: a value that no sum can have.
fn check_form(name: &str, value: Option<&str>) -> S3Result<()> {
    let bytes = match name {
        "crc32" | "crc32c" => 4,
        "crc64nvme" => 8,
        "sha1" => 20,
        _ => 32,
    };
    let fits = |value: &str| unbase64(value).is_some_and(|sum| sum.len() == bytes);
    match value.is_none_or(fits) {
        true => Ok(()),
        false => Err(s3_error!(
            InvalidRequest,
            "Value for x-amz-checksum-{name} header is invalid."
        )),
    }
}

/// As one line, to be kept with the object.
pub(super) fn to_line(mut sums: Checksum) -> String {
    let sums = NAMES.iter().filter_map(|name| {
        let sum = field(&mut sums, name).take()?;
        Some(format!("{name}:{sum}"))
    });
    sums.collect::<Vec<_>>().join(" ")
}

/// An object's `line` with `sum` in the place of its checksum.
pub(super) fn replace(line: &str, sum: &str) -> String {
    let others = line
        .split_whitespace()
        .filter(|it| algorithms(it).is_none());
    Vec::from_iter(std::iter::once(sum).chain(others)).join(" ")
}

/// What [`to_line`] wrote.
pub(super) fn from_line(line: &str) -> Checksum {
    let mut sums = Checksum::default();
    for (name, sum) in line.split(' ').filter_map(|sum| sum.split_once(':')) {
        if NAMES.contains(&name) {
            *field(&mut sums, name) = Some(sum.to_owned());
            sums.checksum_type = Some(ChecksumType::from_static(match sum.contains('-') {
                true => ChecksumType::COMPOSITE,
                false => ChecksumType::FULL_OBJECT,
            }));
        }
    }
    sums
}

/// The algorithm of the checksum in such a line, as listings show it.
pub(super) fn algorithms(line: &str) -> Option<Vec<ChecksumAlgorithm>> {
    let mut names = line
        .split(' ')
        .filter_map(|sum| Some(sum.split_once(':')?.0));
    let name = names.find(|name| NAMES.contains(name))?;
    Some(vec![name.to_uppercase().into()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_must_have_the_sums_that_the_request_says() {
        let said = |crc32: &str| Checksum {
            checksum_crc32: Some(crc32.to_owned()),
            ..Checksum::default()
        };
        let check = |crc32: &str| {
            let mut sums = Sums::of(&HeaderMap::new(), said(crc32))?;
            sums.update(b"hel");
            sums.update(b"lo");
            sums.check(None)
        };
        let sums = check("NhCmhg==").unwrap();
        assert!(check("NhCmhh==").is_err());
        let line = to_line(sums);
        assert_eq!(line, "crc32:NhCmhg==");
        assert_eq!(from_line(&line).checksum_crc32.as_deref(), Some("NhCmhg=="));
        assert_eq!(to_line(from_line("")), "");
    }

    #[test]
    fn what_is_said_of_sums_must_make_sense() {
        let of = |headers: &[(&'static str, &str)], said: Checksum| {
            let headers = headers.iter().map(|(name, value)| {
                (
                    axum::http::HeaderName::from_static(name),
                    value.parse().unwrap(),
                )
            });
            Sums::of(&headers.collect(), said)
        };
        let crc32 = || Checksum {
            checksum_crc32: Some("NhCmhg==".to_owned()),
            ..Checksum::default()
        };
        let trailer = ("x-amz-trailer", "x-amz-checksum-sha256");
        assert!(of(&[], crc32()).is_ok() && of(&[trailer], Checksum::default()).is_ok());
        assert!(of(&[trailer], crc32()).is_err(), "two of them");
        assert!(of(&[("x-amz-checksum-adler", "AAAA")], Checksum::default()).is_err());
        let algorithm = ("x-amz-sdk-checksum-algorithm", "SHA1");
        assert!(
            of(&[algorithm], crc32()).is_err() && of(&[algorithm], Checksum::default()).is_err()
        );
        let short = Checksum {
            checksum_crc32: Some("NhCm".to_owned()),
            ..Checksum::default()
        };
        assert!(of(&[], short).is_err());
        // Announced, and not there.
        assert!(
            of(&[trailer], Checksum::default())
                .unwrap()
                .check(None)
                .is_err()
        );
    }
}

//! Which server-side encryption and storage classes each service can honour.

use heliofs_proto::v1::StorageConfig;
use reqwest::header::HeaderValue;

use super::layout::{AZURE, GCS, Layout, S3};
use crate::StoreError;

/// `StorageConfig::sse` for keys that the service manages.
pub const SSE_AES256: &str = "AES256";
/// `StorageConfig::sse` for a key in the service's key management system, whoever the vendor is.
pub const SSE_KMS: &str = "aws:kms";

const AZURE_TIERS: [&str; 3] = ["Hot", "Cool", "Cold"];
/// Unlike the archive tiers of other services, this one serves reads at once.
const GCS_CLASSES: [&str; 4] = ["STANDARD", "NEARLINE", "COLDLINE", "ARCHIVE"];

/// Whether any of the settings differs from the bucket's default.
pub fn is_set(config: &StorageConfig) -> bool {
    [&config.sse, &config.sse_kms_key, &config.storage_class]
        .iter()
        .any(|it| !it.is_empty())
}

/// The service's own spelling of a storage class.
///
/// Errors: `Invalid` if the service has no such class, or if reads would need a restore first.
pub fn storage_class(service: &str, class: &str) -> Result<String, StoreError> {
    let upper = class.to_ascii_uppercase();
    let one_of = |known: &[&str]| match known.iter().find(|it| it.eq_ignore_ascii_case(class)) {
        Some(found) => Ok((*found).to_owned()),
        None => Err(format!("is not one of {}", known.join(", "))),
    };
    let is_plain = |it: u8| it.is_ascii_alphanumeric() || b"_-".contains(&it);
    let spelled = match service {
        GCS => one_of(&GCS_CLASSES),
        S3 | AZURE if upper == "GLACIER" || upper.contains("ARCHIVE") => {
            Err("needs a restore before each read, so a volume cannot use it".to_owned())
        }
        AZURE => one_of(&AZURE_TIERS),
        // Compatible servers have classes of their own, so only the server can tell.
        S3 if class.len() <= 63 && class.bytes().all(is_plain) => Ok(upper),
        S3 => Err("is not a valid name".to_owned()),
        _ => Err(format!("cannot be used with the storage type `{service}`")),
    };
    spelled.map_err(|why| StoreError::Invalid(format!("the storage class `{class:.80}` {why}")))
}

/// Errors: `Invalid` if the service cannot honour the encryption or the storage class of `config`.
pub fn check(config: &StorageConfig) -> Result<(), StoreError> {
    let service = Layout::of(&config.storage).service;
    if !config.storage_class.is_empty() {
        storage_class(service, &config.storage_class)?;
    }
    let key = config.sse_kms_key.as_str();
    let why = match (config.sse.as_str(), service) {
        (sse, _) if sse != SSE_KMS && !key.is_empty() => "a KMS key needs --sse kms",
        _ if !key.bytes().all(|it| it.is_ascii_graphic()) => {
            "a KMS key's name consists of printable ASCII characters without spaces"
        }
        (SSE_KMS, AZURE) if key.is_empty() => {
            "Azure has no default KMS key: name an encryption scope with --sse-kms-key"
        }
        (SSE_KMS, GCS) if key.is_empty() => {
            "GCS has no default KMS key: name a Cloud KMS key with --sse-kms-key"
        }
        // Azure and GCS always encrypt with AES-256, so that needs no header there.
        ("", _) | (SSE_AES256 | SSE_KMS, S3 | AZURE | GCS) => return Ok(()),
        (SSE_AES256 | SSE_KMS, _) => {
            "a directory has no server-side encryption; `heliofs format --encrypt` encrypts on \
             the client"
        }
        _ => "the volume uses a kind of server-side encryption that this release does not know",
    };
    Err(StoreError::Invalid(why.to_owned()))
}

/// The KMS key or encryption scope as the value of a header.
pub(super) fn kms_key_header(config: &StorageConfig) -> Result<Option<HeaderValue>, StoreError> {
    let key = Some(&config.sse_kms_key).filter(|key| !key.is_empty());
    let header = key.map(HeaderValue::try_from).transpose();
    header.map_err(|error| StoreError::Invalid(format!("the KMS key's name is invalid: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_accepted_if_it_serves_reads_at_once() {
        for (service, class, spelled) in [
            (S3, "glacier_ir", Some("GLACIER_IR")),
            (S3, "Glacier", None),
            (S3, "DEEP_ARCHIVE", None),
            (S3, "a b", None),
            (AZURE, "COOL", Some("Cool")),
            (AZURE, "Archive", None),
            (AZURE, "STANDARD", None),
            (GCS, "archive", Some("ARCHIVE")),
            ("file", "STANDARD", None),
        ] {
            let found = storage_class(service, class).ok();
            assert_eq!(found.as_deref(), spelled, "{service} {class}");
        }
    }

    #[test]
    fn encryption_is_accepted_where_the_service_can_honour_it() {
        for (storage, sse, key, is_accepted) in [
            ("s3+shards=2", SSE_KMS, "", true),
            (GCS, SSE_AES256, "", true),
            (AZURE, SSE_KMS, "scope", true),
            (AZURE, SSE_KMS, "", false),
            (GCS, SSE_KMS, "", false),
            (S3, SSE_AES256, "key", false),
            (S3, SSE_KMS, "a\nb", false),
            (S3, "later", "", false),
            ("file", SSE_AES256, "", false),
        ] {
            let config = StorageConfig {
                storage: storage.to_owned(),
                sse: sse.to_owned(),
                sse_kms_key: key.to_owned(),
                ..StorageConfig::default()
            };
            assert_eq!(check(&config).is_ok(), is_accepted, "{storage} {sse} {key}");
        }
    }
}

//! [`Layout`]: which service stores a volume's objects, and over how many buckets they are spread.

use heliofs_proto::v1::StorageConfig;

use crate::StoreError;

/// The storage type of a directory.
pub const FILE: &str = "file";
/// The storage type of Amazon S3 and compatible servers.
pub const S3: &str = "s3";
/// The storage type of Azure Blob Storage.
pub const AZURE: &str = "azure";
/// The storage type of Google Cloud Storage.
pub const GCS: &str = "gcs";

/// Stands for the number of a shard in a bucket's address.
pub const PLACEHOLDER: &str = "%d";

/// Every shard costs a connection pool, and a request whenever the markers are checked.
pub const SHARDS_MAX: u32 = 64;

/// The count is part of the storage type, because releases without shards reject a type that they
/// do not know. They would ignore a separate field, and a client can replace the address.
const SHARDS: &str = "+shards=";

/// The metadata nodes append this to the type of a bucket that has server-side encryption or a
/// storage class. Earlier releases then reject the type, instead of writing without the settings.
const OPTIONS: &str = "+options";

/// The part of a stored storage type that says where objects are.
pub fn without_options(storage: &str) -> &str {
    storage.strip_suffix(OPTIONS).unwrap_or(storage)
}

/// Makes the storage type say whether the bucket has options. The nodes do not do that for a volume
/// that is loaded.
#[doc(hidden)]
pub fn mark_options(config: &mut StorageConfig) {
    config.storage = without_options(&config.storage).to_owned();
    if super::writing::is_set(config) {
        config.storage.push_str(OPTIONS);
    }
}

/// What `StorageConfig::storage` says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Layout<'a> {
    /// The storage type of each bucket, such as [`S3`].
    pub service: &'a str,
    /// The number of buckets, at least 1.
    pub shards: u32,
}

impl<'a> Layout<'a> {
    /// Errors: `Invalid` unless `shards` is between 1 and [`SHARDS_MAX`].
    pub fn new(service: &'a str, shards: u32) -> Result<Self, StoreError> {
        match shards {
            1..=SHARDS_MAX => Ok(Self { service, shards }),
            _ => Err(StoreError::Invalid(format!(
                "the number of shards must be between 1 and {SHARDS_MAX}, not {shards}"
            ))),
        }
    }

    /// Parses a stored storage type. One with an invalid count is an unknown service.
    pub fn of(storage: &'a str) -> Self {
        let storage = without_options(storage);
        let sharded = storage.split_once(SHARDS);
        sharded
            .and_then(|(service, shards)| Self::new(service, shards.parse().ok()?).ok())
            .unwrap_or(Self {
                service: storage,
                shards: 1,
            })
    }

    /// The value for `StorageConfig::storage`.
    pub fn name(self) -> String {
        match self.shards {
            1 => self.service.to_owned(),
            shards => format!("{}{SHARDS}{shards}", self.service),
        }
    }

    /// Errors: `Invalid` if the volume is sharded and `address` cannot name each of its buckets.
    pub fn check_address(self, address: &str) -> Result<(), StoreError> {
        if self.shards == 1 || address.matches(PLACEHOLDER).count() == 1 {
            return Ok(());
        }
        Err(StoreError::Invalid(format!(
            "the bucket address of a volume with {} shards must contain {PLACEHOLDER} exactly \
             once, as in data-{PLACEHOLDER}; it stands for the numbers 0 to {}",
            self.shards,
            self.shards - 1
        )))
    }
}

/// The settings of each of a volume's buckets, in the order of the shards.
///
/// Errors: as for [`Layout::check_address`].
pub fn shards(config: &StorageConfig) -> Result<Vec<StorageConfig>, StoreError> {
    let layout = Layout::of(&config.storage);
    layout.check_address(&config.bucket)?;
    let shard = |index: u32| StorageConfig {
        storage: layout.service.to_owned(),
        bucket: match layout.shards {
            1 => config.bucket.clone(),
            _ => config.bucket.replace(PLACEHOLDER, &index.to_string()),
        },
        ..config.clone()
    };
    Ok((0..layout.shards).map(shard).collect())
}

/// Whether the objects are in directories of which one does not exist on this machine.
pub fn lacks_directory(config: &StorageConfig) -> bool {
    let is_there = |shard: &StorageConfig| {
        std::path::Path::new(shard.bucket.trim_start_matches("file://")).is_dir()
    };
    Layout::of(&config.storage).service == FILE
        && !shards(config).is_ok_and(|shards| shards.iter().all(is_there))
}

/// The shard that stores the object `name`. This is part of the stored format.
///
/// Objects at the top of the prefix describe the volume and belong to the first shard. The others
/// are hashed, because segment ids are handed out in ranges whose first ids are used most.
pub fn shard_of(name: &str, shards: usize) -> usize {
    match shards > 1 && name.contains('/') {
        true => crc32fast::hash(name.as_bytes()) as usize % shards,
        false => 0,
    }
}

/// The service that an address names. Addresses that name none are S3's or directories.
pub fn service_named_by(address: &str) -> Option<&'static str> {
    let (scheme, rest) = address.split_once("://")?;
    let host = rest.split('/').next().unwrap_or_default();
    match scheme {
        "az" | "az+http" | "az+https" => Some(AZURE),
        "https" | "http" if super::azure::account_in(host).is_some() => Some(AZURE),
        "gs" | "gs+http" | "gs+https" => Some(GCS),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use heliofs_proto::ids::SegmentId;

    use super::*;

    #[test]
    fn a_sharded_type_is_none_that_releases_know_and_parses_back() {
        let layout = Layout::new(S3, 4).unwrap();
        assert_eq!(layout.name(), "s3+shards=4");
        assert_eq!(Layout::of(&layout.name()), layout);
        assert_eq!(Layout::of("s3+shards=4+options"), layout);
        assert_eq!(Layout::new(FILE, 1).unwrap().name(), "file");
        for damaged in ["s3+shards=0", "s3+shards=x", "s3+shards=65"] {
            assert_eq!(Layout::of(damaged).service, damaged);
        }
    }

    #[test]
    fn only_a_sharded_address_is_a_pattern() {
        let addresses = |storage: &str, bucket: &str| {
            let config = StorageConfig {
                storage: storage.to_owned(),
                bucket: bucket.to_owned(),
                ..StorageConfig::default()
            };
            shards(&config).map(|all| all.into_iter().map(|it| it.bucket).collect::<Vec<_>>())
        };
        assert_eq!(addresses("s3+shards=2", "b%d/x").unwrap(), ["b0/x", "b1/x"]);
        assert_eq!(addresses("file", "/b%d").unwrap(), ["/b%d"]);
        for wrong in ["b", "b%d%d"] {
            assert!(addresses("s3+shards=2", wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_placement_of_objects_is_fixed_and_even() {
        let shard = |id| shard_of(&SegmentId(id).object_name(), 4);
        assert_eq!([1, 2, 3, 4, 5, 6].map(shard), [0, 0, 3, 0, 3, 3]);
        assert_eq!(shard_of(".heliofs-epoch", 4), 0);
        for stride in [1, 256, 1 << 20] {
            let mut counts = [0; 4];
            (0..4000).for_each(|number| counts[shard(number * stride)] += 1);
            assert!(counts.iter().all(|count| *count > 800), "{counts:?}");
        }
    }

    #[test]
    fn addresses_of_earlier_releases_name_no_other_service() {
        for (address, service) in [
            ("https://storage.googleapis.com/bucket", None),
            ("https://blob.example.com/bucket", None),
            ("s3://bucket", None),
            ("/directory", None),
            ("gs://bucket", Some(GCS)),
            ("az://container@account", Some(AZURE)),
            ("https://account.blob.core.windows.net/c", Some(AZURE)),
        ] {
            assert_eq!(service_named_by(address), service, "{address}");
        }
    }
}

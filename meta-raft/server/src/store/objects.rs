//! What operators have made, as all nodes know it: by kind and name, and tokens by the hash of their text.

mod deployment;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, admin_object::Is};

/// Access tokens.
pub const TOKEN: &str = "token";

const PROVIDER: &str = "provider";
const REGION: &str = "region";
const PROXY_GROUP: &str = "proxy-group";

/// Which groups a volume's mounts may read from.
pub const VOLUME_PROXY_GROUP: &str = "volume-proxy-group";

/// Buckets that volumes are made in.
pub const BLOCK_STORE: &str = "block-store";

/// Further Raft groups.
pub const META_STORE: &str = "meta-store";

/// Their volumes.
pub const VOLUME: &str = "volume";

/// Makes this cluster a further meta store of another one.
pub const DEPLOYMENT: &str = "deployment";

/// An object's kind, as the field of the message is called, with dashes; `None`: this build knows no such kind.
pub fn kind(object: &v1::AdminObject) -> Option<&'static str> {
    Some(match object.is.as_ref()? {
        Is::Token(_) => TOKEN,
        Is::Provider(_) => PROVIDER,
        Is::Region(_) => REGION,
        Is::ProxyGroup(_) => PROXY_GROUP,
        Is::VolumeProxyGroup(_) => VOLUME_PROXY_GROUP,
        Is::BlockStore(_) => BLOCK_STORE,
        Is::MetaStore(_) => META_STORE,
        Is::Volume(_) => VOLUME,
        Is::Deployment(_) => DEPLOYMENT,
    })
}

/// What an object names, by kind and name.
fn named_by(object: &v1::AdminObject) -> impl Iterator<Item = (&'static str, &str)> {
    let named: Vec<(_, &str)> = match &object.is {
        Some(Is::Token(_) | Is::Provider(_) | Is::Deployment(_)) | None => Vec::new(),
        Some(Is::Region(region)) => vec![(PROVIDER, &region.provider)],
        Some(Is::ProxyGroup(group)) => vec![(REGION, &group.region)],
        Some(Is::VolumeProxyGroup(of)) => vec![(PROXY_GROUP, &of.group)],
        Some(Is::BlockStore(store)) => vec![(REGION, &store.region)],
        Some(Is::MetaStore(store)) => vec![(REGION, &store.region)],
        Some(Is::Volume(placed)) => vec![
            (META_STORE, &placed.meta_store),
            (BLOCK_STORE, &placed.block_store),
        ],
    };
    named.into_iter().filter(|(_, name)| !name.is_empty())
}

/// Ends the storage type of a bucket with server-side encryption or a storage class. Clients of
/// earlier releases reject such a type, and so cannot write objects without those settings.
const OPTIONS: &str = "+options";

/// The part of the storage type that says where objects are.
pub(crate) fn place_type(storage: &v1::StorageConfig) -> &str {
    let whole = &storage.storage;
    whole.strip_suffix(OPTIONS).unwrap_or(whole)
}

/// Makes the storage type say whether the bucket has options.
pub(crate) fn mark_options(storage: &mut v1::StorageConfig) {
    storage.storage.truncate(place_type(storage).len());
    if !storage.sse.is_empty() || !storage.storage_class.is_empty() {
        storage.storage.push_str(OPTIONS);
    }
}

/// What says where a bucket is and opens it.
fn way(storage: &v1::StorageConfig) -> [&str; 5] {
    [
        place_type(storage),
        &storage.bucket,
        &storage.region,
        &storage.access_key,
        &storage.secret_key,
    ]
}

/// A volume's storage with the address and the keys of a block store's.
pub(super) fn reached_as(
    storage: &v1::StorageConfig,
    store: &v1::StorageConfig,
) -> v1::StorageConfig {
    let [kind, bucket, region, access_key, secret_key] = way(store).map(str::to_owned);
    let mut reached = v1::StorageConfig {
        storage: kind,
        bucket,
        region,
        access_key,
        secret_key,
        ..storage.clone()
    };
    mark_options(&mut reached);
    reached
}

/// Whether both are the same bucket to its server, opened with the same keys.
pub(crate) fn same_way(one: &v1::StorageConfig, other: &v1::StorageConfig) -> bool {
    way(one) == way(other)
}

/// The block store that a volume follows once it has this storage: with an address or keys of its own it follows none, for good.
pub(super) fn store_followed(volume: &v1::Volume, now: Option<&v1::StorageConfig>) -> String {
    let ways = volume.storage.as_ref().zip(now);
    match ways.is_some_and(|(before, now)| same_way(before, now)) {
        true => volume.block_store.clone(),
        false => String::new(),
    }
}

/// All objects.
#[derive(Clone, Debug, Default)]
pub struct Objects {
    named: BTreeMap<(String, String), Arc<v1::AdminObject>>,
    tokens: HashMap<Bytes, Arc<v1::AdminObject>>,
}

impl Objects {
    /// The object of this kind and name.
    pub fn get(&self, kind: &str, name: &str) -> Option<&Arc<v1::AdminObject>> {
        self.named.get(&(kind.to_owned(), name.to_owned()))
    }

    /// All objects, with their secrets.
    pub fn all(&self) -> impl Iterator<Item = &v1::AdminObject> {
        self.named.values().map(Arc::as_ref)
    }

    /// All objects of a kind, by name.
    pub fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a v1::AdminObject> {
        let named = self.named.iter();
        named
            .filter(move |((of, _), _)| of == kind)
            .map(|(_, object)| object.as_ref())
    }

    /// What proofs of sessions are made with; empty before there are tokens.
    pub fn seal(&self) -> Bytes {
        let seals = self.of_kind(TOKEN).filter_map(|object| match &object.is {
            Some(Is::Token(token)) if !token.seal.is_empty() => Some(token.seal.clone()),
            _ => None,
        });
        seals.min().unwrap_or_default()
    }

    /// What an object names and what is not there, by kind and name.
    pub(crate) fn lacks<'o>(&self, object: &'o v1::AdminObject) -> Option<(&'static str, &'o str)> {
        named_by(object).find(|(kind, name)| self.get(kind, name).is_none())
    }

    /// An object that names this one, with its kind.
    pub(super) fn user_of(&self, kind: &str, name: &str) -> Option<(&str, &str)> {
        let mut all = self.named.iter();
        let names = |object| named_by(object).any(|named| named == (kind, name));
        let user = all.find(|(_, object)| names(object))?;
        Some((&user.0.0, &user.0.1))
    }

    /// Takes away what was said of a volume that is no more; returns the names.
    pub(super) fn forget_volume(&mut self, volume: VolumeId) -> Vec<String> {
        let all = self.of_kind(VOLUME_PROXY_GROUP);
        let of_volume = all.filter(|object| match &object.is {
            Some(Is::VolumeProxyGroup(of)) => of.volume == volume.0,
            _ => false,
        });
        let names: Vec<String> = of_volume.map(|object| object.name.clone()).collect();
        for name in &names {
            self.remove(VOLUME_PROXY_GROUP, name);
        }
        names
    }

    /// What deletes the tokens of a volume.
    pub(crate) fn tokens_of(&self, volume: VolumeId) -> Vec<v1::ObjectDelete> {
        let own = self.of_kind(TOKEN).filter(|it| matches!(&it.is, Some(Is::Token(token)) if token.is_for_one_volume() && token.volume == volume.0));
        own.map(|it| v1::ObjectDelete {
            kind: TOKEN.to_owned(),
            name: it.name.clone(),
        })
        .collect()
    }

    /// The groups of proxies that a volume's mounts may read from.
    pub fn groups_of(&self, volume: VolumeId) -> Vec<v1::NamedProxyGroup> {
        let all = self.of_kind(VOLUME_PROXY_GROUP);
        let groups = all.filter_map(|object| match &object.is {
            Some(Is::VolumeProxyGroup(of)) if of.volume == volume.0 => {
                match &self.get(PROXY_GROUP, &of.group)?.is {
                    Some(Is::ProxyGroup(group)) => Some(v1::NamedProxyGroup {
                        name: of.group.clone(),
                        group: Some(group.clone()),
                        writeback: of.writeback,
                    }),
                    _ => None,
                }
            }
            _ => None,
        });
        groups.collect()
    }

    /// Where a block store is, with its keys.
    pub fn block_store(&self, name: &str) -> Option<&v1::StorageConfig> {
        match &self.get(BLOCK_STORE, name)?.is {
            Some(Is::BlockStore(store)) => store.storage.as_ref(),
            _ => None,
        }
    }

    /// The token whose text has this hash.
    pub fn token(&self, hash: &[u8]) -> Option<&Arc<v1::AdminObject>> {
        self.tokens.get(hash)
    }

    /// Adds an object, or puts it in the place of the one of its name.
    pub(super) fn put(&mut self, kind: &str, object: v1::AdminObject) {
        self.remove(kind, &object.name);
        let object = Arc::new(object);
        if let Some(Is::Token(token)) = &object.is {
            self.tokens.insert(token.hash.clone(), Arc::clone(&object));
        }
        self.named
            .insert((kind.to_owned(), object.name.clone()), object);
    }

    pub(super) fn remove(&mut self, kind: &str, name: &str) {
        let removed = self.named.remove(&(kind.to_owned(), name.to_owned()));
        if let Some(Is::Token(token)) = removed.as_ref().and_then(|object| object.is.as_ref()) {
            self.tokens.remove(&token.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str, is: Is) -> v1::AdminObject {
        v1::AdminObject {
            name: name.to_owned(),
            is: Some(is),
            ..Default::default()
        }
    }

    #[test]
    fn what_is_named_must_be_there_and_is_known_to_be_in_use() {
        let mut objects = Objects::default();
        let provider = "aws".to_owned();
        let region = object("paris", Is::Region(v1::Region { provider }));
        assert_eq!(objects.lacks(&region), Some(("provider", "aws")));
        objects.put(PROVIDER, object("aws", Is::Provider(v1::Provider {})));
        assert_eq!(objects.lacks(&region), None);
        assert_eq!(objects.user_of(PROVIDER, "aws"), None);
        objects.put(REGION, region);
        assert_eq!(objects.user_of(PROVIDER, "aws"), Some(("region", "paris")));
        let anywhere = object("any", Is::Region(v1::Region::default()));
        assert_eq!(objects.lacks(&anywhere), None);
    }

    #[test]
    fn a_volume_follows_its_store_until_it_gets_a_way_of_its_own() {
        let storage = |secret_key: &str| v1::StorageConfig {
            bucket: "http://store/bucket".to_owned(),
            secret_key: secret_key.to_owned(),
            ..Default::default()
        };
        let own = v1::StorageConfig {
            uuid: "ab".to_owned(),
            compress: "zstd".to_owned(),
            ..storage("one")
        };
        let volume = v1::Volume {
            block_store: "paris".to_owned(),
            storage: Some(own.clone()),
            ..Default::default()
        };
        let packed = v1::StorageConfig {
            compress: "lz4".to_owned(),
            ..own.clone()
        };
        assert_eq!(store_followed(&volume, Some(&packed)), "paris");
        assert_eq!(store_followed(&volume, Some(&storage("two"))), "");
        assert_eq!(store_followed(&volume, None), "");
        let reached = reached_as(&own, &storage("two"));
        assert_eq!((&*reached.uuid, &*reached.compress), ("ab", "zstd"));
        assert!(same_way(&reached, &storage("two")));
    }

    #[test]
    fn a_volume_with_options_of_its_own_keeps_them_and_follows_its_block_store() {
        let store = |bucket: &str| v1::StorageConfig {
            storage: "s3".to_owned(),
            bucket: bucket.to_owned(),
            ..Default::default()
        };
        let mut own = store("one");
        own.sse = "AES256".to_owned();
        mark_options(&mut own);
        assert!(same_way(&own, &store("one")));
        assert_eq!(reached_as(&own, &store("two")).storage, "s3+options");
        assert_eq!(reached_as(&store("two"), &own), store("one"));
    }

    #[test]
    fn a_volume_has_the_groups_that_were_given_to_it() {
        let mut objects = Objects::default();
        for (group, volume) in [("near", 1), ("far", 1), ("other", 2)] {
            let addresses = vec![format!("{group}:7880")];
            let region = String::new();
            objects.put(
                PROXY_GROUP,
                object(group, Is::ProxyGroup(v1::ProxyGroup { region, addresses })),
            );
            let of = v1::VolumeProxyGroup {
                volume,
                group: group.to_owned(),
                writeback: false,
            };
            objects.put(
                VOLUME_PROXY_GROUP,
                object(&format!("{volume}/{group}"), Is::VolumeProxyGroup(of)),
            );
        }
        let groups = objects.groups_of(VolumeId(1));
        let names: Vec<_> = groups.iter().map(|group| group.name.as_str()).collect();
        assert_eq!(names, ["far", "near"]);
        assert_eq!(groups[1].group.as_ref().unwrap().addresses, ["near:7880"]);
        assert!(objects.groups_of(VolumeId(3)).is_empty());
        assert_eq!(objects.forget_volume(VolumeId(1)), ["1/far", "1/near"]);
        assert!(objects.groups_of(VolumeId(1)).is_empty());
        assert_eq!(objects.groups_of(VolumeId(2)).len(), 1);
    }
}

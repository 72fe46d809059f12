//! Objects of a deployment with several meta stores: where volumes are, and what each store inherits of the first one.

use heliofs_proto::v1::{self, admin_object::Is};

use super::{DEPLOYMENT, META_STORE, Objects, VOLUME, kind};

impl Objects {
    pub(crate) fn of(list: &[v1::AdminObject]) -> Self {
        let mut objects = Self::default();
        for object in list {
            if let Some(kind) = kind(object) {
                objects.put(kind, object.clone());
            }
        }
        objects
    }

    /// Those that `other` lacks or has otherwise, each with its kind. Revisions don't count: each store has its own.
    pub(crate) fn not_in<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = (&'a str, &'a v1::AdminObject)> {
        let differ = self.named.iter().filter(|(key, ours)| {
            let theirs = other.named.get(key);
            theirs.is_none_or(|theirs| (&theirs.note, &theirs.is) != (&ours.note, &ours.is))
        });
        differ.map(|((kind, _), object)| (kind.as_str(), object.as_ref()))
    }

    /// Of a further meta store: its name, and whose it is.
    pub(crate) fn deployment(&self) -> Option<(&str, &v1::Deployment)> {
        self.of_kind(DEPLOYMENT)
            .find_map(|object| match &object.is {
                Some(Is::Deployment(deployment)) => Some((&*object.name, deployment)),
                _ => None,
            })
    }

    /// The further meta stores, by name.
    pub(crate) fn meta_stores(&self) -> impl Iterator<Item = (&str, &v1::MetaStore)> {
        self.of_kind(META_STORE)
            .filter_map(|object| match &object.is {
                Some(Is::MetaStore(store)) => Some((&*object.name, store)),
                _ => None,
            })
    }

    /// Their volumes.
    pub(crate) fn placed(&self) -> impl Iterator<Item = (&v1::AdminObject, &v1::PlacedVolume)> {
        self.of_kind(VOLUME).filter_map(|object| match &object.is {
            Some(Is::Volume(placed)) => Some((object, placed)),
            _ => None,
        })
    }

    /// Whether a volume of a further store has this number, or a token is for it.
    pub(crate) fn names_volume(&self, number: u32) -> bool {
        self.named.values().any(|object| match &object.is {
            Some(Is::Volume(placed)) => placed.number == number,
            Some(Is::Token(token)) => token.volume == number,
            _ => false,
        })
    }

    /// What a further meta store is to have: all that concerns no single volume, and what concerns its own, under their ids there.
    pub(crate) fn inheritance(&self, store: &str, deployment: v1::Deployment) -> v1::Inheritance {
        let placed = self.placed().filter(|(_, it)| it.meta_store == store);
        let ids: std::collections::HashMap<_, _> =
            placed.map(|(_, it)| (it.number, it.id)).collect();
        let objects = self.named.values().filter_map(|object| {
            let mut object = v1::AdminObject::clone(object);
            match object.is.as_mut()? {
                Is::MetaStore(_) | Is::Volume(_) | Is::Deployment(_) => return None,
                Is::Token(token) if token.is_for_one_volume() => {
                    token.volume = *ids.get(&token.volume)?;
                }
                Is::VolumeProxyGroup(of) => of.volume = *ids.get(&of.volume)?,
                Is::Token(_)
                | Is::Provider(_)
                | Is::Region(_)
                | Is::ProxyGroup(_)
                | Is::BlockStore(_) => {}
            }
            Some(object)
        });
        let deployment = v1::AdminObject {
            name: store.to_owned(),
            is: Some(Is::Deployment(deployment)),
            ..Default::default()
        };
        v1::Inheritance {
            objects: objects.chain([deployment]).collect(),
        }
    }
}

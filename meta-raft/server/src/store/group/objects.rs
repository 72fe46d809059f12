//! What operators make, change and delete.

use heliofs_proto::ids::VolumeId;
use heliofs_proto::v1::{self, admin_object::Is};
use prost::Message;

use super::{Answer, Group, Refused, invalid};
use crate::replies::LocalReply;
use crate::store::local;
use crate::store::objects::{self, Objects};

impl Group<'_, '_> {
    pub(super) fn object_put(&mut self, index: u64, put: &v1::ObjectPut) -> Answer {
        let Some(object) = &put.object else {
            return Err(invalid("no object was specified"));
        };
        let Some(kind) = objects::kind(object) else {
            return Err(invalid("this build does not support this kind of object"));
        };
        let known = self.memory.objects.get(kind, &object.name);
        match known.map_or(0, |known| known.revision) {
            found if found == put.replaces => {}
            0 => return Err(Refused(LocalReply::NoSuchObject)),
            _ if put.replaces == 0 => return Err(Refused(LocalReply::ObjectExists)),
            _ => {
                let name = &object.name;
                return Err(invalid(format!(
                    "the {kind} `{name}` was changed concurrently: check it and try again"
                )));
            }
        }
        if let Some((lacks, name)) = self.memory.objects.lacks(object) {
            return Err(invalid(format!(
                "there is no {lacks} `{name}`: create it first, or see `heliofs admin list {lacks}`"
            )));
        }
        let kept = self.heed_object(index, kind, object);
        Ok(LocalReply::Object(Box::new(kept)))
    }

    /// All objects become those of the deployment's first meta store.
    pub(super) fn inherit(&mut self, index: u64, inheritance: &v1::Inheritance) -> LocalReply {
        let now = self.memory.objects.clone();
        let wanted = Objects::of(&inheritance.objects);
        if let (Some((_, had)), Some((_, comes))) = (now.deployment(), wanted.deployment())
            && had.cluster_id == comes.cluster_id
            && (had.term, had.index) > (comes.term, comes.index)
        {
            // It was late, and would bring revoked tokens back.
            return LocalReply::Done;
        }
        for (kind, object) in now.not_in(&wanted) {
            self.drop_object(kind, &object.name);
        }
        for (kind, object) in wanted.not_in(&now) {
            self.heed_object(index, kind, object);
        }
        LocalReply::Done
    }

    /// Keeps an object, and has volumes follow it.
    fn heed_object(&mut self, index: u64, kind: &str, object: &v1::AdminObject) -> v1::AdminObject {
        if let Some(Is::BlockStore(store)) = &object.is {
            self.reach_volumes_as(&object.name, &store.storage.clone().unwrap_or_default());
        }
        self.keep_object(index, kind, object)
    }

    fn keep_object(&mut self, index: u64, kind: &str, object: &v1::AdminObject) -> v1::AdminObject {
        let object = v1::AdminObject {
            revision: index,
            ..object.clone()
        };
        self.put_sealed(&local::object(kind, &object.name), &object.encode_to_vec());
        self.memory.objects.put(kind, object.clone());
        self.objects_changed = true;
        object
    }

    /// Refuses a change of the block store that was checked before it had its newest volume.
    pub(super) fn store_has_volume(&mut self, index: u64, name: &str) {
        if let Some(store) = self.memory.objects.get(objects::BLOCK_STORE, name).cloned() {
            self.keep_object(index, objects::BLOCK_STORE, &store);
        }
    }

    /// The volumes that follow a block store, which has another address or other keys now.
    fn reach_volumes_as(&mut self, store: &str, now: &v1::StorageConfig) {
        for volume in self.followers(store) {
            let Some(known) = self.memory.volumes.get_mut(&volume) else {
                continue;
            };
            let storage = known.record.storage.take().unwrap_or_default();
            known.record.storage = Some(objects::reached_as(&storage, now));
            self.put_volume(volume);
        }
    }

    /// The volumes whose bucket is reached as this block store says.
    fn followers(&self, store: &str) -> Vec<VolumeId> {
        let all = self.memory.volumes.iter();
        let follow = all.filter(|(_, known)| known.record.block_store == store);
        follow.map(|(volume, _)| *volume).collect()
    }

    pub(super) fn object_delete(&mut self, delete: &v1::ObjectDelete) -> Answer {
        if let Some((kind, name)) = self.memory.objects.user_of(&delete.kind, &delete.name) {
            return Err(invalid(format!(
                "the {} `{}` is in use by the {kind} `{name}`: delete that first",
                delete.kind, delete.name
            )));
        }
        if delete.kind == objects::BLOCK_STORE {
            let volumes = self.followers(&delete.name).into_iter();
            let names = volumes.filter_map(|it| self.memory.volumes.get(&it));
            let names: Vec<_> = names.map(|it| format!("`{}`", it.record.name)).collect();
            if !names.is_empty() {
                return Err(invalid(format!(
                    "the block-store `{}` is in use by the volumes {}: move them with `heliofs config --bucket` first",
                    delete.name,
                    names.join(", ")
                )));
            }
        }
        let Some(object) = self.memory.objects.get(&delete.kind, &delete.name) else {
            return Err(Refused(LocalReply::NoSuchObject));
        };
        if let Some(Is::Volume(placed)) = &object.is {
            self.forget_groups_of(VolumeId(placed.number));
        }
        self.drop_object(&delete.kind, &delete.name);
        Ok(LocalReply::Done)
    }

    /// The volume is no more.
    pub(super) fn forget_groups_of(&mut self, volume: VolumeId) {
        for name in self.memory.objects.forget_volume(volume) {
            self.drop_object(objects::VOLUME_PROXY_GROUP, &name);
        }
    }

    fn drop_object(&mut self, kind: &str, name: &str) {
        self.memory.objects.remove(kind, name);
        self.delete_local(&local::object(kind, name));
        self.objects_changed = true;
    }
}

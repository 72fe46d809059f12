//! Applies and exports a deployment's configuration: all objects except access tokens, as one file.
//!
//! [`Document::parse`] reads a file, [`plan`] compares it with a cluster, and [`Change::apply`] makes
//! each change. Objects that the file omits stay as they are.

mod file;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use blockstore::object::backend::layout::{Layout, without_options};
use blockstore::object::s3::S3Place;
use heliofs_cache::MemberName;
use heliofs_proto::v1::{self, AdminObject, StorageConfig, Volume, admin_object::Is};
use heliofs_sdk::Result;
use meta_client::Cluster;
use meta_client::url::parse_peer;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use self::file::{Said, Source, Text};
use super::block_stores;
use super::objects::{Kind, all, store, volume_in};
use crate::progress::Progress;
use crate::volume::deployment;
use crate::volume::format::{format_in_block_store, is_name_from};
use crate::volume::storage::{ServerSideEncryption, StorageKind, WriteSettings};

/// What a file can say, in the order in which one names the other.
const KINDS: [Kind; 7] = [
    Kind::Provider,
    Kind::Region,
    Kind::BlockStore,
    Kind::MetaStore,
    Kind::Volume,
    Kind::ProxyGroup,
    Kind::VolumeProxyGroup,
];

/// A parsed configuration file.
pub struct Document {
    path: PathBuf,
    text: String,
    said: Said,
}

impl Document {
    /// Parses YAML or JSON. `path` names the file in errors, and `secret-key-file` is relative to it.
    ///
    /// # Errors
    ///
    /// The text is empty or invalid. The message names the line.
    pub fn parse(path: &Path, text: String) -> Result<Self> {
        let said = Source(path).parse(&text);
        Ok(Self {
            said: said.map_err(|it| it.of_settings(&text))?,
            path: path.to_owned(),
            text,
        })
    }
}

/// Resolves what a file refers to without containing it. The caller decides which variables and
/// files a document may read.
pub trait Environment: Sync {
    /// The value of a variable, for `access-key-env` and `secret-key-env`.
    fn variable(&self, name: &str) -> Option<String>;

    /// The content of a `secret-key-file`.
    fn secret_file(&self, path: &Path) -> Result<String>;

    /// Rejects credentials that the cluster must not store, such as temporary ones.
    fn check_credentials(&self, access_key: &str, secret_key: &str) -> Result;

    /// The region of an S3 bucket. `given` is its `bucket-region`, which may be empty.
    fn bucket_region(&self, bucket: &str, given: &str) -> String;
}

/// What a [`Change`] does. It contains no secret keys.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct ChangeSummary {
    /// `create` or `change`.
    #[serde(rename = "do")]
    pub action: &'static str,
    /// The object's kind, as [`Kind::name`] returns it.
    pub kind: &'static str,
    /// The object's name.
    pub name: String,
    /// The fields that get new values.
    pub fields: Vec<FieldChange>,
}

/// A field that gets a new value.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct FieldChange {
    /// Its name in the file.
    pub field: &'static str,
    /// The current value, or null.
    pub before: Value,
    /// The new value, or null.
    pub now: Value,
}

/// What there is in a cluster.
struct There {
    objects: Vec<(Kind, AdminObject)>,
    volumes: Vec<Volume>,
}

/// An object that must be created or changed to match a file.
pub struct Change {
    kind: Kind,
    before: Option<AdminObject>,
    wanted: AdminObject,
}

impl There {
    async fn ask(cluster: &Cluster) -> Result<Self> {
        let mut objects = Vec::new();
        for kind in KINDS {
            let found = match kind {
                Kind::BlockStore => cluster.block_stores(None).await?,
                _ => all(cluster, kind).await?,
            };
            objects.extend(found.into_iter().map(|object| (kind, object)));
        }
        Ok(Self {
            objects,
            volumes: deployment::volumes(cluster).await?,
        })
    }

    fn find(&self, kind: Kind, name: &str) -> Option<&AdminObject> {
        let mut all = self.objects.iter();
        let found = all.find(|(of, object)| *of == kind && object.name == name);
        found.map(|(_, object)| object)
    }
}

/// A file that is checked against a cluster.
struct Check<'a> {
    source: Source<'a>,
    environment: &'a dyn Environment,
    there: &'a There,
    wanted: Vec<(Kind, AdminObject)>,
    names: BTreeSet<(&'static str, String)>,
}

fn said(text: &Option<Text>) -> String {
    text.as_ref()
        .map_or_else(String::new, |text| text.value.clone())
}

impl Check<'_> {
    fn add(&mut self, kind: Kind, code: &Text, name: &Option<Text>, is: Is) -> Result<()> {
        // Only a volume's name becomes part of object keys.
        let shortest = if kind == Kind::Volume { 3 } else { 2 };
        if !is_name_from(shortest, &code.value) {
            let why = format!(
                "`{}` is not a valid name: use {shortest} to 63 lower-case letters, digits and dashes, with no dash at either end",
                code.value
            );
            return Err(self.source.wrong(code, "code", why));
        }
        self.push(kind, code, "code", code.value.clone(), said(name), is)
    }

    fn push(
        &mut self,
        kind: Kind,
        at: &Text,
        field: &str,
        name: String,
        note: String,
        is: Is,
    ) -> Result<()> {
        if !self.names.insert((kind.name(), name.clone())) {
            let why = format!("the {} `{name}` is listed twice", kind.name());
            return Err(self.source.wrong(at, field, why));
        }
        let object = AdminObject {
            name,
            note,
            is: Some(is),
            ..AdminObject::default()
        };
        heliofs_proto::input::check_object(&object, self.there.find(kind, &object.name))
            .map_err(|why| self.source.wrong(at, "", why))?;
        self.wanted.push((kind, object));
        Ok(())
    }

    /// What is named must be in the file or in the cluster.
    fn named(&self, kind: Kind, text: &Option<Text>, field: &str) -> Result<String> {
        let Some(text) = text else {
            return Ok(String::new());
        };
        let name = &text.value;
        let in_file = self.names.contains(&(kind.name(), name.clone()));
        if !in_file && self.there.find(kind, name).is_none() {
            let why = format!(
                "there is no {} `{name}`, neither in the file nor in the cluster",
                kind.name()
            );
            return Err(self.source.wrong(text, field, why));
        }
        Ok(name.clone())
    }

    fn all(&mut self, file: &Said) -> Result<()> {
        for it in &file.providers {
            let is = Is::Provider(v1::Provider {});
            self.add(Kind::Provider, &it.code, &it.name, is)?;
        }
        for it in &file.regions {
            let provider = self.named(Kind::Provider, &it.provider, "provider")?;
            let is = Is::Region(v1::Region { provider });
            self.add(Kind::Region, &it.code, &it.name, is)?;
        }
        for it in &file.block_stores {
            let is = Is::BlockStore(v1::BlockStore {
                region: self.named(Kind::Region, &it.region, "region")?,
                storage: Some(self.storage(it)?),
            });
            self.add(Kind::BlockStore, &it.code, &it.name, is)?;
        }
        for it in &file.meta_stores {
            let addresses = self.addresses(it, "a meta store without nodes", parse_peer)?;
            let region = self.named(Kind::Region, &it.region, "region")?;
            let is = Is::MetaStore(v1::MetaStore { region, addresses });
            self.add(Kind::MetaStore, &it.code, &it.name, is)?;
        }
        for it in &file.volumes {
            let is = volume_in(
                self.named(
                    Kind::BlockStore,
                    &Some(it.block_store.clone()),
                    "block-store",
                )?,
                self.named(Kind::MetaStore, &it.meta_store, "meta-store")?,
            );
            let there = self.there.find(Kind::Volume, &it.code.value);
            if there.is_some_and(|there| there.is.as_ref() != Some(&is)) {
                let why = "the volume exists in other stores, and `apply` does not move volumes";
                return Err(self.source.wrong(&it.code, "code", why));
            }
            self.add(Kind::Volume, &it.code, &None, is)?;
        }
        for it in &file.proxy_groups {
            let addresses =
                self.addresses(it, "a group without proxies", MemberName::parse_strict)?;
            let region = self.named(Kind::Region, &it.region, "region")?;
            let is = Is::ProxyGroup(v1::ProxyGroup { region, addresses });
            self.add(Kind::ProxyGroup, &it.code, &it.name, is)?;
        }
        for it in &file.volume_proxy_groups {
            let volume = self.named(Kind::Volume, &Some(it.volume.clone()), "volume")?;
            let group = Some(it.proxy_group.clone());
            let group = self.named(Kind::ProxyGroup, &group, "proxy-group")?;
            let name = format!("{volume}/{group}");
            let there = self.there.volumes.iter().find(|it| it.name == volume);
            let is = Is::VolumeProxyGroup(v1::VolumeProxyGroup {
                // One that the file makes has no id yet.
                volume: there.map_or(0, |there| there.id),
                group,
                writeback: it.writeback,
            });
            self.push(
                Kind::VolumeProxyGroup,
                &it.volume,
                "volume",
                name,
                String::new(),
                is,
            )?;
        }
        Ok(())
    }

    /// As they are kept. `empty`: what is wrong if there are none.
    fn addresses<T: Display, E: Display>(
        &self,
        it: &file::Servers,
        empty: &str,
        parse: fn(&str) -> Result<T, E>,
    ) -> Result<Vec<String>> {
        if it.addresses.is_empty() {
            return Err(self.source.wrong(&it.code, "addresses", empty));
        }
        let parsed = it.addresses.iter().map(|text| match parse(&text.value) {
            Ok(address) => Ok(address.to_string()),
            Err(why) => Err(self.source.wrong(text, "addresses", why)),
        });
        parsed.collect()
    }

    /// Where a block store is to be. What the file does not say of its keys and its region stays as it is.
    fn storage(&self, it: &file::BlockStore) -> Result<StorageConfig> {
        let Some(kind) = StorageKind::named(&it.storage.value) else {
            let why = format!(
                "`{}` is not one of `file`, `s3`, `azure` and `gcs`",
                it.storage.value
            );
            return Err(self.source.wrong(&it.storage, "storage", why));
        };
        let sharded = kind.with_shards(it.shards.unwrap_or(1), &it.bucket.value);
        let sharded =
            sharded.map_err(|why| self.source.wrong(&it.bucket, "bucket", why.message()))?;
        let before = match self.there.find(Kind::BlockStore, &it.code.value) {
            Some(AdminObject {
                is: Some(Is::BlockStore(store)),
                ..
            }) => store.storage.clone(),
            _ => None,
        };
        let path = Path::new(&it.bucket.value);
        if it.storage.value == StorageKind::File.name() && !path.is_absolute() {
            let why = format!("{} is not an absolute path", path.display());
            return Err(self.source.wrong(&it.bucket, "bucket", why));
        }
        let mut bucket = it.bucket.value.clone();
        let same = before.as_ref().filter(|before| {
            // The server may have wanted to be asked otherwise.
            before.bucket == bucket
                || S3Place::in_host_style(&bucket).as_ref() == Some(&before.bucket)
        });
        let region = match (&it.bucket_region, same) {
            (None, Some(same)) => same.region.clone(),
            _ if kind == StorageKind::File => String::new(),
            (given, _) if kind != StorageKind::S3 => said(given),
            (given, _) => self.environment.bucket_region(&bucket, &said(given)),
        };
        if let Some(same) = same {
            bucket.clone_from(&same.bucket);
        }
        let (access_key, secret_key) = self.keys(it, before.as_ref())?;
        let before = before.unwrap_or_default();
        let mut storage = StorageConfig {
            storage: match without_options(&before.storage) == sharded {
                true => before.storage,
                false => sharded,
            },
            sse: before.sse,
            sse_kms_key: before.sse_kms_key,
            storage_class: before.storage_class,
            bucket,
            region,
            access_key,
            secret_key,
            ..StorageConfig::default()
        };
        let text = |it: &Option<Text>| it.as_ref().map(|it| it.value.clone());
        let (sse, kms_key) = (text(&it.sse), text(&it.sse_kms_key));
        let applied =
            ServerSideEncryption::parse(sse.as_deref(), kms_key.as_deref()).and_then(|sse| {
                let storage_class = text(&it.storage_class);
                WriteSettings { sse, storage_class }.apply(&mut storage)
            });
        applied.map_err(|why| self.source.wrong(&it.code, "", why.message()))?;
        Ok(storage)
    }

    fn keys(
        &self,
        it: &file::BlockStore,
        before: Option<&StorageConfig>,
    ) -> Result<(String, String)> {
        let variable = |text: &Text, field: &str| {
            let value = self.environment.variable(&text.value).unwrap_or_default();
            match value.trim() {
                "" => {
                    let why = format!("the variable {} is not set", text.value);
                    Err(self.source.wrong(text, field, why))
                }
                value => Ok(value.to_owned()),
            }
        };
        let access = match (&it.access_key, &it.access_key_env) {
            (Some(_), Some(text)) => {
                let why = "it conflicts with `access-key`";
                return Err(self.source.wrong(text, "access-key-env", why));
            }
            (Some(text), None) => Some((text, text.value.clone())),
            (None, Some(text)) => Some((text, variable(text, "access-key-env")?)),
            (None, None) => None,
        };
        let secret = match (&it.secret_key_env, &it.secret_key_file) {
            (Some(_), Some(text)) => {
                let why = "it conflicts with `secret-key-env`";
                return Err(self.source.wrong(text, "secret-key-file", why));
            }
            (Some(text), None) => {
                let field = "secret-key-env";
                Some((text, field, variable(text, field)?))
            }
            (None, Some(text)) => {
                let field = "secret-key-file";
                let folder = self.source.0.parent().unwrap_or(Path::new(""));
                let secret = self.environment.secret_file(&folder.join(&text.value));
                let secret = secret.map_err(|failure| {
                    self.source
                        .wrong(text, "secret-key-file", failure.message())
                })?;
                Some((text, field, secret.trim().to_owned()))
            }
            (None, None) => None,
        };
        match (access, secret) {
            (Some((text, access)), Some((.., secret))) => {
                let checked = self.environment.check_credentials(&access, &secret);
                let keys = checked.map(|()| (access, secret));
                keys.map_err(|failure| self.source.wrong(text, "access-key", failure.message()))
            }
            (None, Some((text, field, _))) => {
                let why = "a secret key without `access-key` or `access-key-env`";
                Err(self.source.wrong(text, field, why))
            }
            (access, None) => {
                let before = before.map(|it| (it.access_key.clone(), it.secret_key.clone()));
                let before = before.unwrap_or_default();
                match access {
                    Some((text, access)) if access != before.0 => {
                        let why = "an access key without `secret-key-env` or `secret-key-file`";
                        Err(self.source.wrong(text, "access-key", why))
                    }
                    _ => Ok(before),
                }
            }
        }
    }
}

/// What the file says of an object, field by field.
fn fields(object: &AdminObject) -> Vec<(&'static str, Value)> {
    let mut all = vec![("code", json!(object.name)), ("name", json!(object.note))];
    match &object.is {
        Some(Is::Region(region)) => all.push(("provider", json!(region.provider))),
        Some(
            Is::ProxyGroup(v1::ProxyGroup { region, addresses })
            | Is::MetaStore(v1::MetaStore { region, addresses }),
        ) => all.extend([("region", json!(region)), ("addresses", json!(addresses))]),
        Some(Is::Volume(it)) => all.extend([
            ("block-store", json!(it.block_store)),
            ("meta-store", json!(it.meta_store)),
        ]),
        Some(Is::BlockStore(store)) => {
            let storage = store.storage.clone().unwrap_or_default();
            let layout = Layout::of(&storage.storage);
            all.extend([
                ("region", json!(store.region)),
                ("storage", json!(layout.service)),
                ("bucket", json!(storage.bucket)),
                ("bucket-region", json!(storage.region)),
                ("access-key", json!(storage.access_key)),
                ("sse", json!(storage.sse)),
                ("sse-kms-key", json!(storage.sse_kms_key)),
                ("storage-class", json!(storage.storage_class)),
            ]);
            all.extend((layout.shards > 1).then(|| ("shards", json!(layout.shards))));
        }
        Some(Is::VolumeProxyGroup(of)) => {
            all = vec![
                ("volume", json!(volume_of(&object.name))),
                ("proxy-group", json!(of.group)),
                ("writeback", json!(of.writeback)),
            ];
        }
        Some(Is::Provider(_) | Is::Token(_) | Is::Deployment(_)) | None => {}
    }
    all.retain(|(_, value)| *value != json!("") && *value != json!(false));
    all
}

/// In the name of a volume-proxy-group.
fn volume_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(volume, _)| volume)
}

fn secret(object: &AdminObject) -> Option<&str> {
    match &object.is {
        Some(Is::BlockStore(store)) => Some(&store.storage.as_ref()?.secret_key),
        _ => None,
    }
}

impl Change {
    /// The fields that get other values, as `before` and as wanted; secrets without either.
    fn differs(&self) -> Vec<(&'static str, Value, Value)> {
        let before = self.before.as_ref();
        let mut old = before.map_or_else(Vec::new, fields);
        let mut all = Vec::new();
        for (field, now) in fields(&self.wanted) {
            let at = old.iter().position(|(it, _)| *it == field);
            let was = at.map_or(Value::Null, |at| old.remove(at).1);
            all.push((field, was, now));
        }
        all.extend(
            old.into_iter()
                .map(|(field, was)| (field, was, Value::Null)),
        );
        all.retain(|(_, was, now)| was != now);
        if before.is_some_and(|before| secret(before) != secret(&self.wanted)) {
            all.push(("secret-key", json!("…"), json!("…")));
        }
        all
    }

    /// Describes the change.
    pub fn summary(&self) -> ChangeSummary {
        let fields = self.differs().into_iter();
        ChangeSummary {
            action: match self.before.is_some() {
                true => "change",
                false => "create",
            },
            kind: self.kind.name(),
            name: self.wanted.name.clone(),
            fields: fields
                .map(|(field, before, now)| FieldChange { field, before, now })
                .collect(),
        }
    }

    /// Makes the change. Later changes of a plan may refer to earlier ones, so keep their order.
    ///
    /// # Errors
    ///
    /// A bucket or the cluster does not respond or rejects the change, or the object has changed
    /// since it was planned.
    pub async fn apply(mut self, cluster: &Cluster, progress: &dyn Progress) -> Result {
        let name = &self.wanted.name;
        match &mut self.wanted.is {
            Some(Is::Volume(it)) => {
                format_in_block_store(cluster, name, &it.block_store, &it.meta_store, progress)
                    .await?;
                return Ok(());
            }
            Some(Is::VolumeProxyGroup(of)) => {
                of.volume = deployment::volume_id(cluster, volume_of(name)).await?
            }
            _ => {}
        }
        if let Some(Is::BlockStore(store)) = &mut self.wanted.is {
            let now = store.storage.take().unwrap_or_default();
            let before = match self.before.as_ref().and_then(|it| it.is.as_ref()) {
                Some(Is::BlockStore(before)) => before.storage.clone(),
                _ => None,
            };
            store.storage = Some(match before {
                Some(before) if before == now => now,
                Some(before) => {
                    WriteSettings::expect_supported(cluster, &now).await?;
                    let name = &self.wanted.name;
                    let now = block_stores::open_again(cluster, name, &before, now).await?;
                    WriteSettings::for_update(now, &before)
                }
                None => {
                    WriteSettings::expect_supported(cluster, &now).await?;
                    block_stores::open_new(now).await?
                }
            });
        }
        let replaces = self.before.map_or(0, |before| before.revision);
        store(cluster, self.wanted, replaces, progress).await?;
        Ok(())
    }
}

/// Checks a file against a cluster and returns the changes that it calls for. It changes nothing.
///
/// # Errors
///
/// The cluster does not respond, or the file is inconsistent or refers to something that does not
/// exist. The message names the line.
pub async fn plan(
    cluster: &Cluster,
    document: &Document,
    environment: &dyn Environment,
) -> Result<Vec<Change>> {
    let there = There::ask(cluster).await?;
    let mut check = Check {
        source: Source(&document.path),
        environment,
        there: &there,
        wanted: Vec::new(),
        names: BTreeSet::new(),
    };
    check
        .all(&document.said)
        .map_err(|it| it.of_settings(&document.text))?;
    let changes = check.wanted.into_iter().filter_map(|(kind, wanted)| {
        let before = there.find(kind, &wanted.name).cloned();
        let same = before
            .as_ref()
            .is_some_and(|it| (&it.note, &it.is) == (&wanted.note, &wanted.is));
        (!same).then_some(Change {
            kind,
            before,
            wanted,
        })
    });
    Ok(changes.collect())
}

/// The fields of one object, in the order in which they are written.
type Fields = Vec<(&'static str, Value)>;

/// A deployment's configuration without secret keys. [`Document::parse`] accepts both its JSON
/// serialization and [`Export::to_yaml`].
#[derive(Clone, Debug)]
pub struct Export(Vec<(Kind, Vec<Fields>)>);

/// Reads all objects except access tokens, and volumes that are not in a block store.
///
/// # Errors
///
/// The cluster does not respond, or it rejects the request.
pub async fn export(cluster: &Cluster) -> Result<Export> {
    let there = There::ask(cluster).await?;
    let of_kind = |kind: Kind| {
        let objects = there.objects.iter().filter(move |(of, _)| *of == kind);
        // A file can't make a volume whose bucket is its own.
        let has_own_bucket =
            |it: &AdminObject| matches!(&it.is, Some(Is::Volume(it)) if it.block_store.is_empty());
        objects
            .filter(move |(_, it)| !has_own_bucket(it))
            .map(|(_, object)| fields(object))
    };
    Ok(Export(
        KINDS.map(|kind| (kind, of_kind(kind).collect())).into(),
    ))
}

impl Export {
    /// The configuration as YAML, without a final newline.
    pub fn to_yaml(&self) -> String {
        let mut lines = Vec::new();
        for (kind, objects) in &self.0 {
            lines.push(format!("{}s:", kind.name()));
            // Values in JSON are YAML.
            for (at, (field, value)) in objects.iter().flat_map(|it| it.iter().enumerate()) {
                let dash = if at == 0 { "-" } else { " " };
                lines.push(format!("{dash} {field}: {value}"));
            }
        }
        lines.join("\n")
    }
}

impl Serialize for Export {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(kind, objects)| {
            let objects = objects
                .iter()
                .map(|it| Value::from_iter(it.iter().cloned()));
            (format!("{}s", kind.name()), objects.collect::<Value>())
        }))
    }
}

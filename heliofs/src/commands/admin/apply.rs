//! `heliofs admin apply` and `export`: all that operators have made, but tokens, as one file.

mod file;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use blockstore::object::s3::S3Place;
use clap::Args;
use heliofs_proto::v1::{self, AdminObject, StorageConfig, Volume, admin_object::Is};
use heliofs_proxy::MemberName;
use meta_client::Cluster;
use meta_client::url::parse_peer;
use serde_json::{Value, json};

use self::file::{Said, Source, Text};
use super::{Kind, Place, all, store, stores, volume_in};
use crate::show::failure::Outcome;
use crate::show::output;
use crate::target::deployment;
use crate::target::passphrase::read_private;
use crate::target::storage::{Keys, Storage};
use crate::volume::create::{is_name, make_plain};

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

/// Which file.
#[derive(Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    place: Place,
    /// YAML or JSON, as `heliofs admin export` writes it; `-`: standard input. Objects that it leaves out stay as they are.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Shows what would change.
    #[arg(long)]
    dry_run: bool,
}

/// What there is in a cluster.
struct There {
    objects: Vec<(Kind, AdminObject)>,
    volumes: Vec<Volume>,
}

/// Something that the file wants otherwise than it is.
struct Change {
    kind: Kind,
    before: Option<AdminObject>,
    wanted: AdminObject,
}

impl There {
    async fn ask(cluster: &Cluster) -> Outcome<Self> {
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
    there: &'a There,
    wanted: Vec<(Kind, AdminObject)>,
    names: BTreeSet<(&'static str, String)>,
}

fn said(text: &Option<Text>) -> String {
    text.as_ref()
        .map_or_else(String::new, |text| text.value.clone())
}

impl Check<'_> {
    fn add(&mut self, kind: Kind, code: &Text, name: &Option<Text>, is: Is) -> Outcome {
        if !is_name(&code.value) {
            let why = format!(
                "`{}` can't be a name: use 3 to 63 lower-case letters, digits and dashes, with no dash at either end",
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
    ) -> Outcome {
        if !self.names.insert((kind.name(), name.clone())) {
            let why = format!("the {} `{name}` is there twice", kind.name());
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
    fn named(&self, kind: Kind, text: &Option<Text>, field: &str) -> Outcome<String> {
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

    fn all(&mut self, file: Said) -> Outcome {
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
                let why = "the volume is in other stores, and a file does not move it";
                return Err(self.source.wrong(&it.code, "code", why));
            }
            self.add(Kind::Volume, &it.code, &None, is)?;
        }
        for it in &file.proxy_groups {
            let addresses =
                self.addresses(it, "a group without proxies", str::parse::<MemberName>)?;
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
    ) -> Outcome<Vec<String>> {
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
    fn storage(&self, it: &file::BlockStore) -> Outcome<StorageConfig> {
        let kind = [Storage::File, Storage::S3].map(Storage::name);
        if !kind.contains(&&*it.storage.value) {
            let why = format!("`{}` is neither `file` nor `s3`", it.storage.value);
            return Err(self.source.wrong(&it.storage, "storage", why));
        }
        let before = match self.there.find(Kind::BlockStore, &it.code.value) {
            Some(AdminObject {
                is: Some(Is::BlockStore(store)),
                ..
            }) => store.storage.clone(),
            _ => None,
        };
        let path = Path::new(&it.bucket.value);
        if it.storage.value == Storage::File.name() && !path.is_absolute() {
            let why = format!("{} is no absolute path", path.display());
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
            (given, _) => stores::bucket_region(&it.storage.value, &bucket, &said(given)),
        };
        if let Some(same) = same {
            bucket.clone_from(&same.bucket);
        }
        let (access_key, secret_key) = self.keys(it, before.as_ref())?;
        Ok(StorageConfig {
            storage: it.storage.value.clone(),
            bucket,
            region,
            access_key,
            secret_key,
            ..StorageConfig::default()
        })
    }

    fn keys(
        &self,
        it: &file::BlockStore,
        before: Option<&StorageConfig>,
    ) -> Outcome<(String, String)> {
        let variable = |text: &Text, field: &str| {
            let value = std::env::var(&text.value).unwrap_or_default();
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
                let why = "`access-key` says it already";
                return Err(self.source.wrong(text, "access-key-env", why));
            }
            (Some(text), None) => Some((text, text.value.clone())),
            (None, Some(text)) => Some((text, variable(text, "access-key-env")?)),
            (None, None) => None,
        };
        let secret = match (&it.secret_key_env, &it.secret_key_file) {
            (Some(_), Some(text)) => {
                let why = "`secret-key-env` says it already";
                return Err(self.source.wrong(text, "secret-key-file", why));
            }
            (Some(text), None) => {
                let field = "secret-key-env";
                Some((text, field, variable(text, field)?))
            }
            (None, Some(text)) => {
                let field = "secret-key-file";
                let folder = self.source.0.parent().unwrap_or(Path::new(""));
                let secret = read_private(&folder.join(&text.value), "secret key");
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
                let keys = Keys::of(&access, &secret).find();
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
            all.extend([
                ("region", json!(store.region)),
                ("storage", json!(storage.storage)),
                ("bucket", json!(storage.bucket)),
                ("bucket-region", json!(storage.region)),
                ("access-key", json!(storage.access_key)),
            ]);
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

    fn show(&self, json: bool) -> Value {
        let (kind, name) = (self.kind.name(), &self.wanted.name);
        let what = match self.before.is_some() {
            true => "change",
            false => "create",
        };
        let differs = self.differs();
        if json {
            let fields = differs.into_iter();
            let fields = fields.map(
                |(field, before, now)| json!({ "field": field, "before": before, "now": now }),
            );
            return json!({ "do": what, "kind": kind, "name": name, "fields": fields.collect::<Vec<_>>() });
        }
        let text = differs
            .into_iter()
            .map(|(field, before, now)| match &self.before {
                Some(_) => format!("{field} {before} → {now}"),
                None => format!("{field} {now}"),
            });
        let text: Vec<String> = text.collect();
        json!(format!("{what} {kind} {name}: {}", text.join(", ")))
    }

    async fn make(mut self, cluster: &Cluster) -> Outcome {
        let name = &self.wanted.name;
        match &mut self.wanted.is {
            Some(Is::Volume(it)) => {
                return make_plain(cluster, name, &it.block_store, &it.meta_store).await;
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
                    stores::open_again(cluster, &self.wanted.name, &before, now).await?
                }
                None => stores::open_new(now).await?,
            });
        }
        let replaces = self.before.map_or(0, |before| before.revision);
        store(cluster, self.wanted, replaces).await?;
        Ok(())
    }
}

impl Apply {
    pub(super) async fn run(self, json: bool) -> Outcome {
        let source = Source(&self.file);
        let text = source.read()?;
        let file = source.parse(&text).map_err(|it| it.of_settings(&text))?;
        let cluster = self.place.cluster()?;
        let there = There::ask(&cluster).await?;
        let mut check = Check {
            source,
            there: &there,
            wanted: Vec::new(),
            names: BTreeSet::new(),
        };
        check.all(file).map_err(|it| it.of_settings(&text))?;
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
        let mut done = Vec::new();
        for change in changes {
            let shown = change.show(json);
            if !self.dry_run {
                change.make(&cluster).await?;
            }
            match &shown {
                Value::String(line) => output::line(line)?,
                _ => done.push(shown),
            }
        }
        if json {
            return output::print_json(&Value::Array(done));
        }
        Ok(())
    }
}

/// Writes a file that `apply` takes: YAML, or JSON.
pub(super) async fn export(cluster: &Cluster, json: bool) -> Outcome {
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
    if json {
        let all = KINDS.map(|kind| {
            let objects = of_kind(kind).map(|fields| {
                let fields = fields.into_iter();
                Value::Object(
                    fields
                        .map(|(field, value)| (field.to_owned(), value))
                        .collect(),
                )
            });
            (format!("{}s", kind.name()), objects.collect())
        });
        return output::print_json(&Value::Object(all.into_iter().collect()));
    }
    for kind in KINDS {
        output::line(format_args!("{}s:", kind.name()))?;
        for object in of_kind(kind) {
            // Values in JSON are YAML.
            for (at, (field, value)) in object.into_iter().enumerate() {
                let dash = if at == 0 { "-" } else { " " };
                output::line(format_args!("{dash} {field}: {value}"))?;
            }
        }
    }
    Ok(())
}

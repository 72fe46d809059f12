//! Where proxies are: providers, their regions, groups of proxies there, and which volumes' mounts read from them.

use clap::Args;
use heliofs_admin::cluster::objects::{Kind, all, find, store};
use heliofs_admin::volume::deployment;
use heliofs_proto::v1::{self, AdminObject, Volume, admin_object::Is};
use heliofs_proxy::MemberName;
use meta_client::Cluster;
use serde_json::{Map, Value, json};

use super::{Place, stores};
use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::progress::Bars;

/// Who has data centres.
#[derive(Args)]
pub(crate) struct Provider {
    #[command(flatten)]
    place: Place,
    /// The identifier by which commands refer to it, such as aws.
    #[arg(long)]
    code: String,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// Where machines are near to each other.
#[derive(Args)]
pub(crate) struct Region {
    #[command(flatten)]
    place: Place,
    /// The identifier by which commands refer to it, such as eu-west-1.
    #[arg(long)]
    code: String,
    /// The provider that it belongs to.
    #[arg(long, alias = "providerCode")]
    provider_code: Option<String>,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// flexFS names a region together with its provider. Here a region's code is unique by itself.
#[derive(Args)]
pub(crate) struct OfProvider {
    /// Fail unless --region-code belongs to this provider.
    #[arg(long, alias = "providerCode", requires = "region_code")]
    provider_code: Option<String>,
}

impl OfProvider {
    pub(super) async fn check(&self, cluster: &Cluster, region: Option<&str>) -> Outcome {
        let Some((provider, region)) = self.provider_code.as_deref().zip(region) else {
            return Ok(());
        };
        match find(cluster, Kind::Region, region).await?.is {
            Some(Is::Region(found)) if found.provider == provider => Ok(()),
            _ => Err(Failure::new(format!(
                "the region `{region}` does not belong to the provider `{provider}`"
            ))
            .hint("`heliofs admin list region` shows each region's provider")),
        }
    }
}

/// Proxies that share what they keep.
#[derive(Args)]
pub(crate) struct ProxyGroup {
    #[command(flatten)]
    place: Place,
    /// The identifier by which commands refer to it.
    #[arg(long)]
    code: String,
    /// The proxies' addresses, as HOST:PORT separated by commas. HOST:PORT=2 gives a proxy twice the
    /// share of the others.
    #[arg(long, value_delimiter = ',', required = true, value_name = "ADDR", value_parser = MemberName::parse_strict)]
    addresses: Vec<MemberName>,
    /// The region that it belongs to.
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    #[command(flatten)]
    provider: OfProvider,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// What to change of a group.
#[derive(Args)]
pub(crate) struct UpdateProxyGroup {
    #[command(flatten)]
    place: Place,
    /// The group.
    code: String,
    /// The new addresses of all its proxies. Mounts apply the change within 30 seconds.
    #[arg(long, value_delimiter = ',', value_name = "ADDR", value_parser = MemberName::parse_strict)]
    addresses: Vec<MemberName>,
    /// The region that it belongs to.
    #[arg(long, alias = "regionCode")]
    region_code: Option<String>,
    /// A display name.
    #[arg(long)]
    name: Option<String>,
}

/// A volume whose mounts read from a group when it is the nearest.
#[derive(Args)]
pub(crate) struct VolumeProxyGroup {
    #[command(flatten)]
    place: Place,
    /// The volume.
    #[arg(long, aliases = ["volumeID", "volume-id"])]
    volume: String,
    /// The group.
    #[arg(long, aliases = ["proxyGroupID", "proxy-group-id"])]
    proxy_group: String,
    /// Acknowledge writes once two proxies have them on disk. The proxies then upload them.
    #[arg(long)]
    writeback: bool,
}

/// What a group does with a volume's writes.
#[derive(Args)]
pub(crate) struct UpdateVolumeProxyGroup {
    #[command(flatten)]
    place: Place,
    /// VOLUME/GROUP
    code: String,
    /// Acknowledge writes once two proxies have them on disk.
    #[arg(
        long,
        conflicts_with = "no_writeback",
        required_unless_present = "no_writeback"
    )]
    writeback: bool,
    /// Acknowledge writes once they are in the bucket.
    #[arg(long)]
    no_writeback: bool,
}

fn texts(addresses: &[MemberName]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

pub(super) async fn put(
    cluster: &Cluster,
    object: AdminObject,
    replaces: u64,
    json: bool,
) -> Outcome {
    let made = store(cluster, object, replaces, &Bars { json }).await?;
    let object = made.object.unwrap_or_default();
    let volumes = deployment::volumes(cluster).await?;
    match json {
        true => output::print_json(&as_json(&object, &volumes)),
        false => output::line(format_args!(
            "{}: {}",
            object.name,
            describe(&object, &volumes)
        )),
    }
}

pub(super) async fn create(
    place: &Place,
    name: String,
    note: Option<String>,
    is: Is,
    json: bool,
) -> Outcome {
    let object = AdminObject {
        name,
        note: note.unwrap_or_default(),
        is: Some(is),
        ..AdminObject::default()
    };
    put(&place.cluster()?, object, 0, json).await
}

impl Provider {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let is = Is::Provider(v1::Provider {});
        create(&self.place, self.code, self.name, is, json).await
    }
}

impl Region {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let is = Is::Region(v1::Region {
            provider: self.provider_code.unwrap_or_default(),
        });
        create(&self.place, self.code, self.name, is, json).await
    }
}

impl ProxyGroup {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let (cluster, region) = (self.place.cluster()?, self.region_code.as_deref());
        self.provider.check(&cluster, region).await?;
        let is = Is::ProxyGroup(v1::ProxyGroup {
            region: self.region_code.unwrap_or_default(),
            addresses: texts(&self.addresses),
        });
        create(&self.place, self.code, self.name, is, json).await
    }
}

impl UpdateProxyGroup {
    pub(super) async fn update(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let mut object = find(&cluster, Kind::ProxyGroup, &self.code).await?;
        if let Some(Is::ProxyGroup(group)) = &mut object.is {
            if !self.addresses.is_empty() {
                group.addresses = texts(&self.addresses);
            }
            if let Some(region) = self.region_code {
                group.region = region;
            }
        }
        if let Some(name) = self.name {
            object.note = name;
        }
        let revision = object.revision;
        put(&cluster, object, revision, json).await
    }
}

impl VolumeProxyGroup {
    pub(super) async fn create(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let volume = deployment::volume_id(&cluster, &self.volume).await?;
        if self.writeback {
            expect_two(&cluster, &self.proxy_group).await?;
        }
        let object = AdminObject {
            is: Some(Is::VolumeProxyGroup(v1::VolumeProxyGroup {
                volume,
                writeback: self.writeback,
                group: self.proxy_group,
            })),
            ..AdminObject::default()
        };
        put(&cluster, object, 0, json).await
    }
}

impl UpdateVolumeProxyGroup {
    pub(super) async fn update(self, json: bool) -> Outcome {
        let cluster = self.place.cluster()?;
        let mut object = find(&cluster, Kind::VolumeProxyGroup, &self.code).await?;
        if let Some(Is::VolumeProxyGroup(of)) = &mut object.is {
            of.writeback = !self.no_writeback;
            if self.writeback {
                expect_two(&cluster, &of.group).await?;
            }
        }
        let revision = object.revision;
        put(&cluster, object, revision, json).await
    }
}

/// Errors: the group is too small for writeback.
async fn expect_two(cluster: &Cluster, group: &str) -> Outcome {
    match find(cluster, Kind::ProxyGroup, group).await?.is {
        Some(Is::ProxyGroup(found)) if found.addresses.len() > 1 => Ok(()),
        _ => Err(Failure::new(format!(
            "writeback needs two proxies, and `{group}` has one"
        ))
        .hint("`heliofs admin update proxy-group --addresses` adds another")),
    }
}

/// What an object says beside its name and note.
fn fields(object: &AdminObject, volumes: &[Volume]) -> Vec<(&'static str, Value)> {
    let or_null = |text: &String| match text.is_empty() {
        true => Value::Null,
        false => json!(text),
    };
    match &object.is {
        Some(Is::Region(region)) => vec![("provider", or_null(&region.provider))],
        Some(
            Is::ProxyGroup(v1::ProxyGroup { region, addresses })
            | Is::MetaStore(v1::MetaStore { region, addresses }),
        ) => vec![("region", or_null(region)), ("addresses", json!(addresses))],
        Some(Is::Volume(it)) => vec![
            ("meta_store", or_null(&it.meta_store)),
            ("block_store", or_null(&it.block_store)),
        ],
        Some(Is::VolumeProxyGroup(of)) => {
            let volume = volumes.iter().find(|volume| volume.id == of.volume);
            vec![
                ("volume", json!(volume.map(|volume| &volume.name))),
                ("proxy_group", json!(of.group)),
                ("writeback", json!(of.writeback)),
            ]
        }
        Some(Is::BlockStore(store)) => stores::fields(&object.name, store, volumes),
        Some(Is::Provider(_) | Is::Token(_) | Is::Deployment(_)) | None => Vec::new(),
    }
}

fn as_json(object: &AdminObject, volumes: &[Volume]) -> Value {
    let mut all = Map::new();
    all.insert("code".to_owned(), json!(object.name));
    all.insert("name".to_owned(), json!(object.note));
    let fields = fields(object, volumes).into_iter();
    all.extend(fields.map(|(field, value)| (field.to_owned(), value)));
    Value::Object(all)
}

fn describe(object: &AdminObject, volumes: &[Volume]) -> String {
    let said = fields(object, volumes)
        .into_iter()
        .filter_map(|(field, value)| {
            let value = match value {
                Value::Null | Value::Bool(false) => return None,
                Value::Bool(true) => return Some(field.to_owned()),
                Value::String(text) => text,
                Value::Array(all) => {
                    let all = all.iter().filter_map(Value::as_str);
                    all.collect::<Vec<_>>().join(", ")
                }
                other => other.to_string(),
            };
            Some(format!("{} {value}", field.replace('_', " ")))
        });
    let said: Vec<String> = said
        .chain((!object.note.is_empty()).then(|| object.note.clone()))
        .collect();
    match said.is_empty() {
        true => "-".to_owned(),
        false => said.join("; "),
    }
}

pub(super) async fn list(cluster: &Cluster, kind: Kind, json: bool) -> Outcome {
    let objects = all(cluster, kind).await?;
    let volumes = deployment::volumes(cluster).await?;
    if json {
        return output::print_json(&objects.iter().map(|it| as_json(it, &volumes)).collect());
    }
    if objects.is_empty() {
        let kind = kind.name();
        return output::line(format_args!(
            "none: `heliofs admin create {kind}` creates one"
        ));
    }
    let mut table = output::table(["code", "is"]);
    for object in &objects {
        table.add_row([object.name.clone(), describe(object, &volumes)]);
    }
    output::print_table(&table)
}

pub(super) async fn show(cluster: &Cluster, kind: Kind, name: &str, json: bool) -> Outcome {
    let object = find(cluster, kind, name).await?;
    let volumes = deployment::volumes(cluster).await?;
    match json {
        true => output::print_json(&as_json(&object, &volumes)),
        false => output::line(format_args!("{name}: {}", describe(&object, &volumes))),
    }
}

//! `heliofs admin`: what operators make, by kind: create, list, show, update, delete.

mod apply;
mod enclosure;
mod groups;
mod meta_stores;
mod stores;
mod token;

use std::path::Path;

use clap::{Args, Subcommand, ValueEnum};
use heliofs_proto::v1::{AdminObject, PlacedVolume, PutObjectResponse, admin_object::Is};
use meta_client::Cluster;

use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::target::deployment;
use crate::target::nodes::Place;
use crate::volume::{configure, create};

/// What to do.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Makes something.
    #[command(subcommand)]
    Create(Create),
    /// Lists what there is of a kind.
    List {
        /// Of what.
        kind: Kind,
        #[command(flatten)]
        place: Place,
    },
    /// Shows one thing, and who uses it.
    Show(Named),
    /// Changes something; what is not named stays as it is.
    #[command(subcommand)]
    Update(Update),
    /// Deletes something. A token is revoked: whoever uses it is cut off within seconds.
    Delete(Named),
    /// Creates and changes what a file says, but tokens. Applied again, it changes nothing.
    Apply(apply::Apply),
    /// Writes what there is, but tokens and secret keys, as a file for `apply`.
    Export(Place),
}

/// What can be made.
#[derive(Subcommand)]
pub(crate) enum Create {
    /// A token for one volume, or one for a purpose (--for). Prints its text, which nobody can see again.
    Token(token::Create),
    /// A provider of regions.
    Provider(groups::Provider),
    /// A region, where buckets and proxies may be.
    Region(groups::Region),
    /// A bucket with its keys, in which `heliofs format --block-store` makes volumes.
    BlockStore(stores::Create),
    /// A further Raft group, in which `heliofs format --meta-store` makes volumes. Its nodes have the token of this one's.
    MetaStore(meta_stores::Create),
    /// A volume, as `heliofs format` does.
    Volume(Box<create::Options>),
    /// A group of proxies (`heliofs proxy`).
    ProxyGroup(groups::ProxyGroup),
    /// Has a volume's mounts read from a group when it is their nearest.
    VolumeProxyGroup(groups::VolumeProxyGroup),
}

/// What can be changed.
#[derive(Subcommand)]
pub(crate) enum Update {
    /// A token. Mounts heed it within seconds; one that was read-only stays so until it is mounted again.
    Token(token::Update),
    /// A bucket's address or keys. Its volumes have them at once, and mounts take them up within seconds.
    BlockStore(stores::Update),
    /// A group of proxies; mounts follow without a remount.
    ProxyGroup(groups::UpdateProxyGroup),
    /// Whether a group takes a volume's writes.
    VolumeProxyGroup(groups::UpdateVolumeProxyGroup),
    /// Where the nodes of a meta store are.
    MetaStore(meta_stores::Update),
    /// A volume, as `heliofs config` does.
    Volume(Box<configure::Options>),
}

/// Kinds of things.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// What a call is let in with.
    Token,
    /// Who has data centres.
    Provider,
    /// Where machines are near to each other.
    Region,
    /// Buckets that volumes are made in.
    BlockStore,
    /// Raft groups beside the first one.
    MetaStore,
    /// Volumes of all meta stores.
    Volume,
    /// Proxies that share what they keep.
    ProxyGroup,
    /// Which volumes' mounts read from which groups; named VOLUME/GROUP.
    VolumeProxyGroup,
}

/// One thing.
#[derive(Args)]
pub(crate) struct Named {
    /// Of what kind.
    kind: Kind,
    #[command(flatten)]
    place: Place,
    /// Its name.
    name: String,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::Provider => "provider",
            Self::Region => "region",
            Self::BlockStore => "block-store",
            Self::MetaStore => "meta-store",
            Self::Volume => "volume",
            Self::ProxyGroup => "proxy-group",
            Self::VolumeProxyGroup => "volume-proxy-group",
        }
    }
}

/// The file to read when `-` stands for standard input.
fn input(file: &Path) -> &Path {
    match file == Path::new("-") {
        true => Path::new("/dev/stdin"),
        false => file,
    }
}

/// All objects of a kind.
async fn all(cluster: &Cluster, kind: Kind) -> Outcome<Vec<AdminObject>> {
    if kind != Kind::Volume {
        return Ok(cluster.list_objects(kind.name(), None).await?);
    }
    let volumes = deployment::volumes_in_stores(cluster).await?.into_iter();
    let volumes = volumes.map(|(volume, meta_store)| AdminObject {
        name: volume.name,
        is: Some(volume_in(volume.block_store, meta_store)),
        ..AdminObject::default()
    });
    Ok(volumes.collect())
}

/// What operators say of a volume here.
fn volume_in(block_store: String, meta_store: String) -> Is {
    Is::Volume(PlacedVolume {
        block_store,
        meta_store,
        ..PlacedVolume::default()
    })
}

async fn find(cluster: &Cluster, kind: Kind, name: &str) -> Outcome<AdminObject> {
    let found = all(cluster, kind)
        .await?
        .into_iter()
        .find(|it| it.name == name);
    let kind = kind.name();
    found.ok_or_else(|| {
        Failure::new(format!("there is no {kind} `{name}`"))
            .hint(format!("`heliofs admin list {kind}` shows them"))
    })
}

/// Stores an object in the place of revision `replaces` of it.
async fn store(
    cluster: &Cluster,
    object: AdminObject,
    replaces: u64,
) -> Outcome<PutObjectResponse> {
    let stored = cluster.put_object(object, replaces).await?;
    warn_of(&stored.unaware);
    Ok(stored)
}

fn warn_of(unaware: &[String]) {
    for store in unaware {
        eprintln!(
            "warning: the meta store {store} goes on without this change until it is reached"
        );
    }
}

pub(crate) async fn run(command: Command, json: bool) -> Outcome {
    match command {
        Command::Create(Create::Token(options)) => token::create(options, json).await,
        Command::Create(Create::Provider(provider)) => provider.create(json).await,
        Command::Create(Create::Region(region)) => region.create(json).await,
        Command::Create(Create::BlockStore(store)) => store.create(json).await,
        Command::Create(Create::ProxyGroup(group)) => group.create(json).await,
        Command::Create(Create::VolumeProxyGroup(of)) => of.create(json).await,
        Command::Update(Update::Token(options)) => token::update(options, json).await,
        Command::Update(Update::BlockStore(store)) => store.update(json).await,
        Command::Update(Update::ProxyGroup(group)) => group.update(json).await,
        Command::Create(Create::MetaStore(store)) => store.create(json).await,
        Command::Create(Create::Volume(options)) => create::run(*options, json).await,
        Command::Update(Update::VolumeProxyGroup(of)) => of.update(json).await,
        Command::Update(Update::MetaStore(store)) => store.update(json).await,
        Command::Update(Update::Volume(options)) => configure::run(*options, json).await,
        Command::Apply(apply) => apply.run(json).await,
        Command::Export(place) => apply::export(&place.cluster()?, json).await,
        Command::List {
            kind: Kind::Token,
            place,
        } => token::list(&place.cluster()?, json).await,
        Command::List { kind, place } => groups::list(&place.cluster()?, kind, json).await,
        Command::Show(Named {
            kind: Kind::Token,
            place,
            name,
        }) => token::show(&place.cluster()?, &name, json).await,
        Command::Show(Named { kind, place, name }) => {
            groups::show(&place.cluster()?, kind, &name, json).await
        }
        Command::Delete(Named { kind, place, name }) => {
            let cluster = place.cluster()?;
            if kind == Kind::Volume
                && cluster
                    .list_volumes()
                    .await?
                    .iter()
                    .any(|it| it.name == name)
            {
                return Err(Failure::new(format!("the volume `{name}` may hold files"))
                    .hint("`heliofs destroy` removes a volume and its data"));
            }
            warn_of(&cluster.delete_object(kind.name(), &name).await?.unaware);
            match json {
                true => output::print_json(&serde_json::json!({ "deleted": name })),
                false => output::line(format_args!("the {} {name} is deleted", kind.name())),
            }
        }
    }
}

//! `heliofs admin`: what operators make, by kind: create, list, show, update, delete.

mod apply;
mod groups;
mod meta_stores;
mod stores;
mod token;

use std::path::Path;

use clap::{Args, Subcommand, ValueEnum};
use heliofs_admin::cluster::objects;

use super::{config, format};
use crate::locate::nodes::Place;
use crate::show::failure::Outcome;
use crate::show::output;
use crate::show::progress::Bars;

/// What to do.
#[derive(Subcommand)]
pub(crate) enum Command {
    /// Create an object.
    #[command(subcommand)]
    Create(Create),
    /// List the objects of one kind.
    List {
        /// The kind of object.
        kind: Kind,
        #[command(flatten)]
        place: Place,
    },
    /// Show one object and what uses it.
    Show(Named),
    /// Change an object. Settings that you omit stay as they are.
    #[command(subcommand)]
    Update(Update),
    /// Delete an object. Deleting an access token revokes it and disconnects its clients within seconds.
    Delete(Named),
    /// Create and update the objects that a file describes, except access tokens. Applying the same
    /// file again changes nothing.
    Apply(apply::Apply),
    /// Print all objects as a file for `apply`, without access tokens and secret keys.
    Export(Place),
}

/// What can be made.
#[derive(Subcommand)]
pub(crate) enum Create {
    /// An access token for one volume, or for another purpose (--for). Its secret is printed only once.
    Token(token::Create),
    /// A provider of regions.
    Provider(groups::Provider),
    /// A region, which contains buckets and proxies.
    Region(groups::Region),
    /// A bucket with its credentials, in which `heliofs format --block-store` creates volumes.
    BlockStore(stores::Create),
    /// An additional Raft group, in which `heliofs format --meta-store` creates volumes. Its nodes
    /// must use the same token as this cluster's nodes.
    MetaStore(meta_stores::Create),
    /// A volume, as `heliofs format` does.
    Volume(Box<format::Options>),
    /// A group of proxies (`heliofs proxy`).
    ProxyGroup(groups::ProxyGroup),
    /// An assignment of a proxy group to a volume. Each mount reads from the nearest assigned group.
    VolumeProxyGroup(groups::VolumeProxyGroup),
}

/// What can be changed.
#[derive(Subcommand)]
pub(crate) enum Update {
    /// An access token. Mounts apply the change within seconds, but a read-only mount stays read-only
    /// until it is remounted.
    Token(token::Update),
    /// A bucket's address or credentials. They apply to its volumes at once, and to mounts within seconds.
    BlockStore(stores::Update),
    /// A group of proxies; mounts follow without a remount.
    ProxyGroup(groups::UpdateProxyGroup),
    /// Whether a volume uses writeback through a proxy group.
    VolumeProxyGroup(groups::UpdateVolumeProxyGroup),
    /// The addresses of a meta store's nodes.
    MetaStore(meta_stores::Update),
    /// A volume, as `heliofs config` does.
    Volume(Box<config::Options>),
}

/// Kinds of things.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// Access tokens.
    Token,
    /// Cloud or data centre providers.
    Provider,
    /// Regions of a provider.
    Region,
    /// Buckets in which volumes are created.
    BlockStore,
    /// Raft groups in addition to the first one.
    MetaStore,
    /// Volumes of all meta stores.
    Volume,
    /// Groups of proxies that share a cache.
    ProxyGroup,
    /// Assignments of proxy groups to volumes, named VOLUME/GROUP.
    VolumeProxyGroup,
}

/// One thing.
#[derive(Args)]
pub(crate) struct Named {
    /// The kind of object.
    kind: Kind,
    #[command(flatten)]
    place: Place,
    /// Its name.
    name: String,
}

impl From<Kind> for objects::Kind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Token => Self::Token,
            Kind::Provider => Self::Provider,
            Kind::Region => Self::Region,
            Kind::BlockStore => Self::BlockStore,
            Kind::MetaStore => Self::MetaStore,
            Kind::Volume => Self::Volume,
            Kind::ProxyGroup => Self::ProxyGroup,
            Kind::VolumeProxyGroup => Self::VolumeProxyGroup,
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
        Command::Create(Create::Volume(options)) => format::run(*options, json).await,
        Command::Update(Update::VolumeProxyGroup(of)) => of.update(json).await,
        Command::Update(Update::MetaStore(store)) => store.update(json).await,
        Command::Update(Update::Volume(options)) => config::run(*options, json).await,
        Command::Apply(apply) => apply.run(json).await,
        Command::Export(place) => apply::export(&place.cluster()?, json).await,
        Command::List {
            kind: Kind::Token,
            place,
        } => token::list(&place.cluster()?, json).await,
        Command::List { kind, place } => groups::list(&place.cluster()?, kind.into(), json).await,
        Command::Show(Named {
            kind: Kind::Token,
            place,
            name,
        }) => token::show(&place.cluster()?, &name, json).await,
        Command::Show(Named { kind, place, name }) => {
            groups::show(&place.cluster()?, kind.into(), &name, json).await
        }
        Command::Delete(Named { kind, place, name }) => {
            let kind = kind.into();
            objects::delete(&place.cluster()?, kind, &name, &Bars { json }).await?;
            match json {
                true => output::print_json(&serde_json::json!({ "deleted": name })),
                false => output::line(format_args!("the {} {name} is deleted", kind.name())),
            }
        }
    }
}

//! The services that clients and operators call.
//!
//! - [`admin`]: cluster and volumes; `loads`: volumes from kept records; [`mirrors`]: slots and mirrors; `objects`: what operators make;
//!   `meta_stores`, `inherit`: deployments of several clusters; `dirty`: what proxies have yet to upload; `checks`: what services share;
//!   [`status`]: how failures look
//! - `backups`: settings, marks and state of backups; `holds`: what held dumps retain; `health`: checks of buckets
//! - `evict`: ends the sessions of clients; `clock`: accepts a clock that has jumped back
//! - `offloaded`: runs all services but that of sessions beside the commit thread
//! - elsewhere: [`crate::sessions::attach`], [`crate::changelog`], and between nodes [`crate::raft::service`]

pub mod admin;
mod backups;
pub(crate) mod checks;
mod clock;
mod dirty;
mod evict;
mod health;
mod holds;
mod inherit;
mod inspect;
mod lineage;
mod loads;
mod meta_stores;
pub mod mirrors;
mod objects;
mod offloaded;
mod regions;

use std::sync::Arc;

use heliofs_proto::limits::MESSAGE_BYTES_MAX;
use heliofs_proto::task::SpawnBoxed;
use heliofs_proto::v1::admin_server::AdminServer;
use heliofs_proto::v1::backups_server::BackupsServer;
use heliofs_proto::v1::changelog_server::ChangelogServer;
use heliofs_proto::v1::clients_server::ClientsServer;
use heliofs_proto::v1::clock_server::ClockServer;
use heliofs_proto::v1::health_server::HealthServer;
use heliofs_proto::v1::lineage_server::LineageServer;
use heliofs_proto::v1::regions_server::RegionsServer;
use heliofs_proto::v1::sessions_server::SessionsServer;
pub use meta_leader::status;
use tonic::service::Routes;

use self::offloaded::Offloaded;
use crate::auth::Guarded;
use crate::changelog::ChangelogService;
use crate::context::NodeContext;
use crate::drivers::slots::SlotDriver;
use crate::drivers::{reign, room};
use crate::sessions::Context;
use crate::sessions::attach::SessionsService;
use crate::sessions::hub::Hub;
use crate::{changelog, metrics};

/// Registers observers, spawns the tasks of sessions and drivers, and returns the services, which check tokens, and what the
/// node shows of itself.
///
/// Call before the first entry is applied.
pub fn start(node: &NodeContext) -> (Routes, metrics::Shown) {
    let hub = Hub::new(node.state.clone(), node.config.sessions.clone());
    let applies = changelog::Applies::default();
    let metrics = metrics::Metrics::new();
    node.observers.register(hub.observer());
    node.observers.register(applies.observer());
    node.observers.register(metrics.observer());
    node.reads.count(metrics.rounds());
    metrics.watch_quorum(node);
    let ctx = Context {
        node: node.node_id,
        state: node.state.clone(),
        proposer: node.proposer.clone(),
        gate: node.reads.clone(),
        leadership: node.leadership.clone(),
        members: node.members.clone(),
        hub,
        damage: node.damage.clone(),
        mirrors: node.mirrors.clone(),
        core_levels: Arc::clone(&node.core_levels),
        room: node.raft.room.clone(),
        trash_names: Arc::default(),
    };
    node.tasks
        .spawn_boxed(reign::run(ctx.clone(), node.cancel.clone()));
    let slots = SlotDriver::new(ctx.clone(), node.log.clone());
    node.tasks.spawn_boxed(slots.run(node.cancel.clone()));
    node.tasks.spawn_boxed(room::run(
        ctx.clone(),
        node.raft.clone(),
        node.config.data_dir.clone(),
        node.cancel.clone(),
    ));
    let raising = crate::core_levels::run(ctx.clone(), node.raft.clone(), node.cancel.clone());
    node.tasks.spawn_boxed(raising);
    let shown = metrics::Shown {
        metrics,
        hub: ctx.hub.clone(),
        raft: node.raft.clone(),
        log: node.log.clone(),
        mirrors: ctx.mirrors.clone(),
        state: node.state.clone(),
        data_dir: node.config.data_dir.clone(),
    };
    let delay = shown.metrics.backups().delay.clone();
    let sessions = SessionsServer::new(SessionsService::new(ctx.clone()).after(delay))
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    let (raft, authority) = (node.raft.clone(), node.authority.clone());
    let admin = admin::AdminService::new(ctx.clone(), raft, authority, applies.clone());
    node.tasks
        .spawn_boxed(admin.clone().keep_meta_stores(node.cancel.clone()));
    let clients = ClientsServer::new(admin.clone());
    let clock = ClockServer::new(admin.clone());
    let lineage = LineageServer::new(admin.clone());
    let regions = RegionsServer::new(admin.clone());
    let backups = BackupsServer::new(backups::BackupService {
        admin: admin.clone(),
        board: shown.metrics.backups().clone(),
    });
    let health = HealthServer::new(health::HealthService {
        admin: admin.clone(),
        backups: shown.metrics.backups().clone(),
        checker: Arc::clone(&shown.metrics.bucket_checker),
    });
    let admin = AdminServer::new(admin).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let follow = ChangelogService::new(ctx, node, applies);
    let follow = ChangelogServer::new(follow).max_encoding_message_size(MESSAGE_BYTES_MAX);
    let authority = || node.authority.clone();
    let routes = Routes::new(Guarded::new(sessions, authority()))
        .add_service(Offloaded::new(Guarded::new(admin, authority())))
        .add_service(Offloaded::new(Guarded::new(backups, authority())))
        .add_service(Offloaded::new(Guarded::new(clients, authority())))
        .add_service(Offloaded::new(Guarded::new(clock, authority())))
        .add_service(Offloaded::new(Guarded::new(health, authority())))
        .add_service(Offloaded::new(
            Guarded::new(lineage, authority()).accepting_origins(node.state.clone()),
        ))
        .add_service(Offloaded::new(Guarded::new(regions, authority())))
        .add_service(Offloaded::new(Guarded::new(follow, authority())));
    (routes, shown)
}

//! The Kubernetes CSI driver of heliofs. It is part of the `heliofs` command, not a stable API.
//!
//! A CSI volume is a directory of a heliofs volume. The driver runs as four processes:
//!
//! - The [`controller`] creates, clones, expands and deletes such directories. It can also watch
//!   PersistentVolumeClaims itself, in place of the standard sidecars.
//! - The [`node`] plugin responds to the kubelet and bind-mounts volumes into pods. It keeps no
//!   state, so it can restart at any time.
//! - The [`mounter`] is the parent of the node's mounts. It runs in a pod of its own, because
//!   Kubernetes kills every process of a pod that it replaces.
//! - The collector frees the bucket space of deleted claims while no pod has a mount.
//!
//! Requests contain secrets, so they are never logged.

mod backend;
mod capability;
mod claims;
#[doc(hidden)]
pub mod collector;
pub mod controller;
mod credentials;
mod identity;
mod mount_table;
pub mod mounter;
pub mod node;
mod serve;
mod state_dir;
mod status;
mod turns;
mod volume_id;
#[doc(hidden)]
pub mod wire;

pub use self::identity::check_driver_name;
pub use self::serve::Readiness;

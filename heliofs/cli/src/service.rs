//! What a process needs that serves until it is told to stop.

pub(crate) mod background;
pub(crate) mod console;
pub(crate) mod executor;
pub(crate) mod fstab;
pub(crate) mod health_metrics;
pub(crate) mod listen;
pub(crate) mod log;
pub(crate) mod mount;
pub(crate) mod node;
pub(crate) mod serve_metrics;
pub(crate) mod service_manager;
pub(crate) mod signals;
pub(crate) mod systemd;
pub(crate) mod tls;
pub(crate) mod tls_metrics;
pub(crate) mod verify_mirrors;

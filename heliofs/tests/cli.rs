//! The commands, as a user types them.

mod admin_apply;
mod auth;
mod bad_input;
mod commands;
mod dump;
mod guard;
mod health;
mod init;
mod init_cluster;
mod input_limits;
mod json;
mod manual;
mod measure;
mod messages;
mod monitoring;
pub(crate) mod packaging;
mod reference;
mod sync;
mod targets;
mod warmup;
mod watch;
mod who;

//! The CSI driver, called over its sockets as the kubelet and the sidecars call it.

mod controller;
mod driver;
mod full_node;
mod mirror;
mod node;

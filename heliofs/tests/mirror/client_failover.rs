//! Mounts, gateways, proxies and workers through promotions, changed settings and outages. Every
//! test uses TLS, a volume token and an encrypted volume.

mod copying;
mod deployment;
mod promotion;
mod read_from;
mod readiness;
mod settings;

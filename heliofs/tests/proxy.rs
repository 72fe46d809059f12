//! Proxy groups as regional caches.

mod group;
mod writeback;

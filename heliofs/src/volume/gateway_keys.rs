//! Which tokens are access keys of gateways, and their secret keys.

pub(crate) use heliofs_admin::cluster::tokens::{
    gateway_secret as secret, is_gateway_key as is_key,
};

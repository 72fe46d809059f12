//! The name of this build.

pub(crate) use heliofs_sdk::internal::BUILD;

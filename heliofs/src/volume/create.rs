//! Former paths of what creates a volume.

pub(crate) use heliofs_admin::volume::format::{create, is_name};

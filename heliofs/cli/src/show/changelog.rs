//! Entries of a volume's changelog, as readers see them.

pub(crate) use heliofs_admin::mirror::changelog::{as_json, describe, user};

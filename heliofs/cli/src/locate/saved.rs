//! Volumes that `heliofs auth` has saved under a name.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::locate::buckets::BucketAccess;
use crate::locate::connect::config_directory;
use crate::show::failure::{Failure, Outcome, While};

/// What is saved of a volume. The token and the CA lie beside it, in files of their own.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    /// META-URL with the volume.
    pub(crate) meta: String,
    /// How its buckets are reached.
    #[serde(default)]
    pub(crate) buckets: BucketAccess,
    /// Where the token is.
    #[serde(skip)]
    pub(crate) token_file: PathBuf,
    /// Where the CA is, if the cluster is reached with TLS; in the file without the directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Where the clusters' nodes are now.
    #[serde(skip)]
    pub(crate) nodes_file: PathBuf,
}

pub(crate) fn directory() -> Outcome<PathBuf> {
    let config = config_directory().ok_or_else(|| {
        Failure::new("this user has no home directory")
            .hint("volume names are saved there; set XDG_CONFIG_HOME to use another directory")
    })?;
    Ok(config.join("auth"))
}

pub(crate) fn is_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

/// All saved names, in order.
pub(crate) fn names() -> Outcome<Vec<String>> {
    let entries = match std::fs::read_dir(directory()?) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.while_("list the saved names")?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let file = entry.while_("list the saved names")?.file_name();
        names.extend(
            file.to_string_lossy()
                .strip_suffix(".json")
                .map(str::to_owned),
        );
    }
    names.sort();
    Ok(names)
}

/// What was saved under a name; `None`: nothing was, or it is no name.
pub(crate) fn find(name: &str) -> Outcome<Option<Saved>> {
    if !is_name(name) {
        return Ok(None);
    }
    let Ok(directory) = directory() else {
        return Ok(None);
    };
    let file = directory.join(format!("{name}.json"));
    let text = match meta_client::text::read(&file) {
        Ok(text) => text,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error).while_(format_args!("read {}", file.display())),
    };
    let saved: Saved = serde_json::from_str(&text).map_err(|error| {
        Failure::new(format!("{} can't be read: {error}", file.display()))
            .hint("save it again with `heliofs auth`")
    })?;
    Ok(Some(Saved {
        token_file: directory.join(format!("{name}.token")),
        tls_ca: saved.tls_ca.map(|file| directory.join(file)),
        nodes_file: directory.join(format!("{name}.nodes")),
        ..saved
    }))
}

//! The operator's directory, with the CA and the secrets of all regions.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::Args;
use heliofs_sdk::internal::cluster_options;
use heliofs_sdk::internal::whole_file::{PRIVATE, write};
use meta_client::{Cluster, Token, text};
use serde::{Deserialize, Serialize};

use super::Report;
use crate::show::failure::{Failure, Outcome, While};
use crate::show::units;

/// Where they are.
#[derive(Args)]
pub(super) struct Secrets {
    /// The directory for the CA, the secrets and the hosts' files. Use the same one for all regions
    /// [default: the current directory].
    #[arg(
        long,
        value_name = "DIR",
        default_value = ".",
        hide_default_value = true
    )]
    dir: PathBuf,
}

/// What `init cluster` was told, in `NAME.cluster`.
#[derive(PartialEq, Serialize, Deserialize)]
pub(super) struct Layout {
    /// Each is `HOST:PORT`.
    pub(super) nodes: Vec<String>,
    pub(super) mirror_of: Option<String>,
}

impl Layout {
    pub(super) fn url(&self) -> String {
        format!("helio://{}", self.nodes.join(","))
    }
}

/// Names of clusters and tokens become parts of file names and of other tokens' names.
pub(super) fn parse_name(text: &str) -> Result<String, String> {
    // The prefix is that of a mirror's token.
    if text.starts_with('-') || !heliofs_admin::volume::format::is_name(&format!("mirror-{text}")) {
        return Err(
            "use at most 56 lower-case letters and digits, with dashes between them".to_owned(),
        );
    }
    Ok(text.to_owned())
}

impl Secrets {
    pub(super) fn directory(&self) -> &Path {
        &self.dir
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        let path = self.dir.join(name);
        path.strip_prefix(".").unwrap_or(&path).to_owned()
    }

    /// Creates the directory if it is missing. Other commands wait until the result is dropped, so
    /// that two regions that are prepared at once get the same CA.
    pub(super) fn lock(&self) -> Outcome<fs::File> {
        let created = fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir);
        let opened = created.and_then(|()| fs::File::open(&self.dir));
        let locked = opened.and_then(|it| it.lock().map(|()| it));
        locked.while_(format_args!("use the directory {}", self.dir.display()))
    }

    /// Returns `None` if the file is missing.
    pub(super) fn find(&self, name: &str) -> Outcome<Option<String>> {
        match text::read(&self.path(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read
                .map(Some)
                .while_(format_args!("read {}", self.path(name).display())),
        }
    }

    pub(super) fn read(&self, name: &str) -> Outcome<String> {
        self.find(name)?.ok_or_else(|| {
            Failure::new(format!("{} is missing", self.path(name).display()))
                .hint("run this in the directory that `heliofs init cluster` wrote to, or restore the file from your copy")
        })
    }

    /// Writes a private file.
    pub(super) fn write(&self, name: &str, text: &str, report: &mut Report) -> Outcome {
        let path = self.path(name);
        if self.find(name)?.is_some_and(|found| found == text) {
            report
                .done
                .push(format!("{} is up to date", path.display()));
            return Ok(());
        }
        write(&path, text.as_bytes(), PRIVATE)?;
        report.done.push(format!("wrote {}", path.display()));
        Ok(())
    }

    pub(super) fn write_json(
        &self,
        name: &str,
        value: &impl Serialize,
        report: &mut Report,
    ) -> Outcome {
        let text = serde_json::to_string_pretty(value).while_(format_args!("encode {name}"))?;
        self.write(name, &(text + "\n"), report)
    }

    pub(super) fn remove(&self, name: &str) -> Outcome {
        let path = self.path(name);
        fs::remove_file(&path).while_(format_args!("remove {}", path.display()))
    }

    /// The secret in a file, which gets a new one if it is missing.
    pub(super) fn secret(&self, name: &str, report: &mut Report) -> Outcome<String> {
        if self.find(name)?.is_none() {
            self.write(
                name,
                &(units::random_hex() + &units::random_hex() + "\n"),
                report,
            )?;
        }
        Ok(self.read(name)?.trim().to_owned())
    }

    /// Errors: the CA is gone although it has signed certificates here. A new one would not fit them.
    pub(super) fn check_ca(&self) -> Outcome {
        let doing = || format!("list {}", self.dir.display());
        for entry in fs::read_dir(&self.dir).while_(doing())? {
            if entry
                .while_(doing())?
                .path()
                .extension()
                .is_some_and(|it| it == "cluster")
            {
                return self.read("ca.pem").map(drop);
            }
        }
        Ok(())
    }

    pub(super) fn layout(&self, cluster: &str) -> Outcome<Layout> {
        let name = format!("{cluster}.cluster");
        serde_json::from_str(&self.read(&name)?)
            .while_(format_args!("read {}", self.path(&name).display()))
    }

    /// A client of a cluster, with the cluster token.
    pub(super) fn connect(&self, cluster: &str) -> Outcome<Cluster> {
        let nodes = self.layout(cluster)?.nodes;
        let token = Token::new(&self.read(&format!("{cluster}.token"))?)?;
        Ok(Cluster::new(
            nodes,
            token,
            cluster_options(Some(self.path("ca.pem")))?,
        ))
    }
}

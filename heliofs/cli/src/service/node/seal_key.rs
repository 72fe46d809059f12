//! Where a node's seal key comes from.

use std::path::PathBuf;

use clap::Args;
use meta_server::store::Seal;

use crate::locate::passphrase::read_private;
use crate::show::failure::{Failure, Outcome};

/// What to do about a node that lacks a key.
pub(crate) const MISSING: &str = "nothing is wrong with its disk: give it all keys that the cluster's nodes have, with --seal-key-file";

/// The flag.
#[derive(Args, Clone, Default)]
pub(crate) struct SealKey {
    /// The file with the key that encrypts secrets in the data directory. Use the same key on all
    /// nodes, and store it on a different disk. If the file has several keys, one per line, the
    /// first one encrypts.
    #[arg(long, value_name = "FILE", env = "HELIOFS_SEAL_KEY_FILE")]
    seal_key_file: Option<PathBuf>,
}

impl SealKey {
    /// The keys in the flag's file, else in `file`, else none.
    pub(crate) fn read(&self, file: Option<PathBuf>) -> Outcome<Seal> {
        let Some(file) = self.seal_key_file.clone().or(file) else {
            return Ok(Seal::default());
        };
        Seal::parse(&read_private(&file, "seal key")?).map_err(|why| {
            Failure::usage(format!("{}: {why}", file.display()))
                .hint("create one with (umask 077; openssl rand -hex 32 >FILE)")
        })
    }
}

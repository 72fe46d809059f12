//! `heliofs clone`: copies a file or a tree within a volume by sharing its data: no object is read or written.
//!
//! The copy is put together below a hidden name and gets its own at the end: it appears whole or not at all. It is no snapshot: what is
//! changed in the source meanwhile may be copied in its old or its new form, file by file.

use clap::Args;
use serde_json::json;

use crate::show::failure::{Failure, Outcome};
use crate::show::output;
use crate::show::units::show_size;
use crate::target::connect::Access;
use crate::target::paths::places;
use crate::volume::cloner::{Cloner, Kind};

/// What to copy where.
#[derive(Args)]
pub(crate) struct Options {
    #[command(flatten)]
    access: Access,
    /// SOURCE TARGET, both in one mount; or META-URL with the volume's name, then SOURCE TARGET inside the volume. TARGET must not exist.
    #[arg(required = true, num_args = 2..=3, value_name = "PATH")]
    paths: Vec<String>,
}

pub(crate) async fn run(options: Options, json: bool) -> Outcome {
    if !nix::unistd::geteuid().is_root() {
        return Err(
            Failure::new("clone is root's: it keeps owners and checks no permissions")
                .hint("cp --reflink=auto shares the data of single files, too"),
        );
    }
    let mut found = places(&options.access, &options.paths)?;
    let (Some((target, places)), true) = (found.pop(), found.is_empty()) else {
        return Err(Failure::usage("source and target lie in different volumes"));
    };
    let [from, to] = &places[..] else {
        return Err(Failure::usage("a source and a target must be named"));
    };
    let session = target.session(false).await?;
    let cloner = Cloner::new(&session, Kind::Clone, json);
    let outcome = cloner.run(&from.inside, &to.inside).await;
    let (copied, bytes) = cloner.copied();
    session.detach().await;
    outcome?;
    if json {
        return output::print_json(&json!({ "entries": copied, "bytes": bytes }));
    }
    output::line(format_args!(
        "cloned {copied} entries with {}, sharing their data",
        show_size(bytes)
    ))
}

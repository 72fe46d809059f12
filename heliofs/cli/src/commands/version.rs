//! `heliofs version`

use std::sync::LazyLock;

use heliofs_proto::limits::WIRE_VERSION;

use crate::show::failure::Outcome;
use crate::show::output;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What `--version` prints after the command's name.
pub(crate) static LONG: LazyLock<String> = LazyLock::new(|| match commit() {
    Some(commit) => format!("{VERSION} (commit {commit})"),
    None => VERSION.to_owned(),
});

/// The commit that `build.rs` found, if any.
fn commit() -> Option<&'static str> {
    Some(crate::COMMIT).filter(|commit| !commit.is_empty())
}

pub(crate) fn run(json: bool) -> Outcome {
    if json {
        return output::print_json(&serde_json::json!({
            "version": VERSION,
            "commit": commit(),
            "wire_version": WIRE_VERSION,
        }));
    }
    let commit = commit().map_or(String::new(), |commit| format!("commit {commit}, "));
    output::line(format_args!(
        "heliofs {VERSION} ({commit}wire version {WIRE_VERSION})"
    ))
}

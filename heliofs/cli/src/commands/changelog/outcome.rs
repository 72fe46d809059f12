//! Shows whether a command of the changelog took effect.

use heliofs_proto::v1::{CommandOutcome, FsError};
use serde_json::{Value, json};

/// The `result` of a command of which everything took effect.
pub(super) const OK: &str = "ok";

/// The fields that describe an outcome. `result` is always the first.
pub(super) fn fields(outcome: Option<&CommandOutcome>) -> Vec<(&'static str, Value)> {
    let Some(outcome) = outcome else {
        return vec![("result", json!("unknown"))];
    };
    let has_effect = outcome.applied.is_some() || outcome.files.contains(&0);
    let result = match (outcome.error != 0 || !outcome.files.is_empty(), has_effect) {
        _ if outcome.repeated => "repeated",
        (false, _) => OK,
        (true, true) => "partial",
        (true, false) => "rejected",
    };
    let mut fields = vec![("result", json!(result))];
    fields.extend(outcome.applied.map(|it| ("applied", json!(it))));
    fields.extend((outcome.error != 0).then(|| ("error", name(outcome.error))));
    if !outcome.files.is_empty() {
        let results = outcome.files.iter().copied().map(name);
        fields.push(("file_results", results.collect()));
    }
    fields
}

/// Such as `not-empty`. An error that only a later release knows keeps its number.
fn name(error: i32) -> Value {
    match FsError::try_from(error) {
        Ok(FsError::None) => json!(OK),
        Ok(known) => {
            let name = known.as_str_name().trim_start_matches("FS_ERROR_");
            json!(name.to_lowercase().replace('_', "-"))
        }
        Err(_) => json!(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(edit: impl FnOnce(&mut CommandOutcome)) -> String {
        let mut outcome = CommandOutcome::default();
        edit(&mut outcome);
        let fields = fields(Some(&outcome)).into_iter();
        Vec::from_iter(fields.map(|it| it.1.to_string().replace('"', ""))).join(" ")
    }

    #[test]
    fn only_a_command_that_took_effect_as_a_whole_is_ok() {
        let full = FsError::NoSpace as i32;
        assert_eq!(shown(|_| {}), "ok");
        assert_eq!(shown(|it| it.repeated = true), "repeated");
        assert_eq!(shown(|it| it.error = full), "rejected no-space");
        assert_eq!(shown(|it| it.files = vec![full]), "rejected [no-space]");
        assert_eq!(
            shown(|it| it.files = vec![full, 0]),
            "partial [no-space,ok]"
        );
        assert_eq!(
            shown(|it| (it.error, it.applied) = (full, Some(2))),
            "partial 2 no-space"
        );
        assert_eq!(fields(None)[0].1, "unknown");
    }
}

//! Generates the table of feature versions in `docs/guide/upgrade.md`.

use std::collections::BTreeMap;

use heliofs_proto::feature::Feature;

use super::pages::{assert_file, repository, table};

/// Every release has the versions up to this one.
const OLDEST: Feature = Feature::TrashRenaming;

#[test]
fn the_upgrade_guide_lists_each_feature_version() {
    assert!(Feature::ALL.is_sorted_by_key(|(it, _)| it.version()));
    let mut versions: BTreeMap<u32, String> = BTreeMap::new();
    for (feature, text) in Feature::ALL
        .iter()
        .filter(|it| it.0.version() > OLDEST.version())
    {
        *versions.entry(feature.version()).or_default() += &format!("{text}. ");
    }
    let rows = versions
        .into_iter()
        .map(|(it, text)| [it.to_string(), text]);
    let guide = std::fs::read_to_string(repository().join("docs/guide/upgrade.md")).unwrap();
    let (before, rest) = guide.split_once("\n| Feature version |").unwrap();
    let (_, after) = rest.split_once("\n\n").unwrap();
    let table = table(["Feature version", "What it adds"], rows);
    assert_file(
        "docs/guide/upgrade.md",
        &format!("{before}{table}\n{after}"),
    );
}

//! Generates `docs/reference/feature-versions.md`.

use std::collections::BTreeMap;

use heliofs_proto::feature::Feature;

use super::pages::{assert_file, table};

/// Every release has the versions up to this one.
const OLDEST: Feature = Feature::TrashRenaming;

const INTRODUCTION: &str = "# Feature versions\n\n\
    The [upgrade guide](../guide/upgrade.md#feature-versions) explains when a volume gets one.\n";

#[test]
fn the_reference_lists_each_feature_version() {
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
    let table = table(["Feature version", "What it adds"], rows);
    let table = (table.replace("](#", "](upgrade.md#")).replace("](", "](../guide/");
    assert_file(
        "docs/reference/feature-versions.md",
        &format!("{INTRODUCTION}{table}"),
    );
}

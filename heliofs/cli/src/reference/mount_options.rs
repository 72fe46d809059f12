//! Generates `docs/reference/mount-options.md` from the table of mount options.

use heliofs_sdk::internal::mount_options::{Change, Definition, Kind, TABLE};

use super::pages::{assert_current, table};

const INTRODUCTION: &str = "\
# Options in `-o`, fstab and Kubernetes

This page shows how to write each flag of [`heliofs mount`](commands.md#heliofs-mount) as an \
option, what can change it while the volume is mounted, and whether a Kubernetes volume may set it. \
[Mount a volume](../guide/mount.md#option-lists) explains how options combine.
";

fn spellings(option: &Definition) -> String {
    let value = match option.kind {
        Kind::Secret(instead) => return format!("None. Use {instead}."),
        Kind::Switch(_) => String::new(),
        Kind::Value(_) | Kind::Path(_) => format!("={}", option.value_name),
    };
    let names = std::iter::once(&option.name).chain(option.aliases);
    let mut all: Vec<_> = names.map(|name| format!("`{name}{value}`")).collect();
    all.extend(option.words.iter().map(|(word, _)| format!("`{word}`")));
    all.join(", ")
}

fn row(option: &Definition) -> [String; 5] {
    let change = match option.change {
        Change::Upgrade | Change::Both => "`heliofs upgrade -o`",
        Change::Remount => "`mount -o remount`",
        Change::Never => "A new mount",
    };
    [
        format!("`--{}`", option.name),
        spellings(option),
        String::from_iter(option.opposite.map(|it| format!("`{it}`"))),
        change.to_owned(),
        if option.is_for_pods { "Yes" } else { "No" }.to_owned(),
    ]
}

#[test]
fn the_page_of_mount_options_is_current() {
    let mut page = INTRODUCTION.to_owned();
    for group in TABLE {
        page += &format!("\n## {}\n", group.heading);
        let header = ["Flag", "Option", "Opposite", "Changed by", "Kubernetes"];
        page += &table(header, group.options.iter().map(row));
    }
    assert_current("mount-options.md", &page);
}

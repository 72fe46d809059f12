//! Checks the relative links of all Markdown files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::markdown::{Page, repository};
use crate::support::scratch;

/// The links of `page` that name a missing file or heading, each as `LINE: TARGET`.
fn broken_links(page: &Path) -> Vec<String> {
    let resolves = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = match file {
            "" => page.to_owned(),
            relative => page.with_file_name(relative),
        };
        if anchor.is_empty() || file.extension().is_none_or(|it| it != "md") {
            return file.exists();
        }
        fs::read_to_string(file).is_ok_and(|text| Page::parse(&text).anchors().contains(anchor))
    };
    let is_absolute = |target: &str| target.contains("://") || target.starts_with("mailto:");
    let links = Page::parse(&fs::read_to_string(page).unwrap()).links();
    links
        .into_iter()
        .filter(|(_, target)| !is_absolute(target) && !resolves(target))
        .map(|(line, target)| format!("{line}: {target}"))
        .collect()
}

/// The tracked Markdown files. A source archive has no index, so all of its files count.
fn pages() -> Vec<PathBuf> {
    let (program, arguments) = match repository().join(".git").exists() {
        // The checkout may belong to another user than the one who runs the tests.
        true => ("git", "-c safe.directory=* ls-files *.md"),
        false => ("find", ". -name target -prune -o -name *.md -print"),
    };
    let listed = Command::new(program)
        .args(arguments.split(' '))
        .current_dir(repository())
        .output()
        .unwrap();
    assert!(listed.status.success(), "{listed:?}");
    let names = String::from_utf8(listed.stdout).unwrap();
    names.lines().map(|it| repository().join(it)).collect()
}

#[test]
fn every_relative_link_and_anchor_resolves() {
    let pages = pages();
    assert!(pages.iter().any(|it| it.ends_with("docs/guide/start.md")));
    let mut broken = Vec::new();
    for page in &pages {
        let links = broken_links(page).into_iter();
        broken.extend(links.map(|link| format!("{}:{link}", page.display())));
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn a_missing_file_or_heading_is_reported() {
    let folder = scratch();
    let other = "# The `--force` flag\n## Steps\n## Steps\n```sh\n# Comment\n```\n";
    fs::write(folder.path().join("other.md"), other).unwrap();
    let page = [
        "# Top",
        "[a](#top) [`b`](other.md#the---force-flag) [c](other.md#steps-1) [d](https://a.example)",
        "`[code](missing.md)`",
        "[a](missing.md) [b](#bottom)",
        "[a](other.md#steps-2) [b](other.md#comment)",
        "[label]: gone.md",
    ];
    let path = folder.path().join("page.md");
    fs::write(&path, page.join("\n")).unwrap();
    let expected = [
        "4: missing.md",
        "4: #bottom",
        "5: other.md#steps-2",
        "5: other.md#comment",
        "6: gone.md",
    ];
    assert_eq!(broken_links(&path), expected);
}

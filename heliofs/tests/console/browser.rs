//! The pages in a real browser, while a leader dies and a mirror is partitioned.

use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;
use serde_json::json;

use super::Client;
use super::chromium::Chromium;
use super::served::{Console, secret};
use crate::support::BACKUP;
use crate::support::mirror::{VOLUME, catch_up, mirror_of};
use crate::support::{Cluster, Relay};

const HOST: &str = "<img src=x onerror=alert(1)>";
const DIRECTORY: &str = "<b>\"directory";
const FILE: &str = "<svg onload=alert(2)>";

#[test]
#[ignore = "needs Chromium and axe-core"]
fn an_open_page_shows_a_dead_leader_and_a_partitioned_mirror_and_all_pages_are_accessible() {
    let mut browser = Chromium::start();
    let source = Cluster::with_dirs(1, |_, _| None, &[]);
    source.format_file(VOLUME, &[BACKUP]);
    let link = Relay::start(&source.nodes[0].address(), Duration::ZERO);
    let mut mirror = mirror_of(&source, &format!("helio://{}", link.address()), 3, &[]);
    let client = Client::attach(&source, VOLUME, HOST);
    let directory = client.create(Ino::ROOT, DIRECTORY, FileKind::Directory);
    client.create(directory, FILE, FileKind::File);
    catch_up(&source, &mirror, VOLUME);
    let clusters = [
        ("paris", &*source.url(), &*source.token_file),
        ("oslo", &*mirror.url(), &*mirror.token_file),
    ];
    let console = Console::start(&clusters, &[]);

    browser.emulate(1280, "light");
    browser.open(&format!("{}/", console.url));
    browser.assert_accessible();
    browser.evaluate(&format!(
        "document.querySelector('#token-0').value = {}; document.querySelector('button').click()",
        json!(secret(&source.token_file))
    ));
    browser.sees("1 of 1 mirror following");
    browser.evaluate("window.isSamePage = true");

    let leader = mirror.leader();
    let id = mirror.nodes[leader].id;
    mirror.kill_node(leader);
    browser.sees(&format!("Node {id} of oslo does not respond"));
    let shown = "document.querySelector('.mirrors .leader b').textContent";
    browser.until(&format!("{shown} != {id}"));
    browser.sees("1 of 1 mirror following");

    link.cut();
    client.create(Ino::ROOT, "unmirrored", FileKind::Directory);
    browser.sees("The mirror of photos in oslo is partitioned from paris");
    browser.sees("The mirror lacks at least");
    assert_eq!(browser.evaluate("window.isSamePage"), true);
    browser.assert_accessible();
    browser.emulate(375, "dark");
    browser.assert_accessible();

    let pages = [
        ("/mirrors".to_owned(), "partitioned".to_owned()),
        (
            "/mirrors/oslo/photos".to_owned(),
            "would be rejected".to_owned(),
        ),
        ("/volumes".to_owned(), "Mirror of paris".to_owned()),
        ("/volumes/paris/photos".to_owned(), format!("{DIRECTORY}/")),
        ("/clients".to_owned(), HOST.to_owned()),
        (client.page("paris", VOLUME), format!("/{DIRECTORY}/{FILE}")),
    ];
    let screens = [(375, "light"), (1280, "dark")].into_iter().cycle();
    for ((path, text), (width, scheme)) in pages.iter().zip(screens) {
        browser.emulate(width, scheme);
        browser.open(&format!("{}{path}", console.url));
        browser.sees(text);
        let injected = "document.querySelectorAll('main img, [onload], [onerror]').length";
        assert_eq!(browser.evaluate(injected), 0);
        browser.assert_accessible();
    }

    drop(console);
    browser.sees("The console does not respond. This page is from");
    assert_eq!(browser.complaints, [""; 0]);
}

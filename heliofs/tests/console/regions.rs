//! Two regions with TLS and their own tokens, through a hang and a forced promotion.

use std::process::Command;

use super::served::{Console, secret};
use crate::HELIOFS;
use crate::support::cluster::run;
use crate::support::health::tls_flags;
use crate::support::mirror::{Regions, VOLUME};
use crate::support::scratch;
use crate::support::token::token;

#[test]
fn the_console_follows_a_failover_over_tls_and_sends_each_token_only_to_its_cluster() {
    let files = scratch();
    let tls = tls_flags(files.path(), "127.0.0.1");
    let tls = tls.each_ref().map(String::as_str);
    let required = [&tls[..], &["--tls-required"]].concat();
    let comparing = [&required[..], &["--mirror-verify-interval", "3s"]].concat();
    let regions = Regions::with_flags(1, &required, &comparing);
    regions.give_bucket(&[]).success();
    let (source, mirror) = (&regions.source, &regions.mirror);
    let own = [source, mirror].map(|it| token(it, "console", &["--for", "metrics"]));
    let admins = [source, mirror].map(|it| token(it, "admin", &["--for", "admin"]));
    let clusters = [
        ("paris", &*source.url(), &*own[0]),
        ("oslo", &*mirror.url(), &*own[1]),
    ];
    let console = Console::start(&clusters, &tls);
    assert!(console.url.starts_with("https://"));
    let plaintext = super::served::Visitor::at(&console.url.replace("https", "http"));
    assert_eq!(plaintext.get("/login").status, 400);

    // The cluster token is valid in both regions, but was entered for one.
    let operator = console.visitor();
    let shared = format!("token-1={}", secret(&mirror.token_file));
    let response = operator.sign_in(std::slice::from_ref(&shared));
    assert!(response.text.contains("HttpOnly; SameSite=Lax; Secure"));
    let page = "/mirrors/oslo/photos";
    let unasked = [
        "paris is not shown",
        "the source was not asked",
        "identical",
    ];
    operator.sees(page, &unasked);
    assert_eq!(operator.get("/volumes/paris/photos").status, 404);
    let everywhere = console.visitor();
    everywhere.sign_in(&[shared, "everywhere=on".to_owned()]);
    assert_eq!(everywhere.get("/volumes/paris/photos").status, 200);

    let both = [0, 1].map(|it| format!("token-{it}={}", secret(&admins[it])));
    operator.sign_in(&both);
    let before = source.volume(VOLUME)["position"].clone();
    let checked = operator.sees(page, &["is not valid at the mirror"]);
    assert!(!checked.contains("blocker"), "{checked}");
    operator.sees("/mirrors", &["possible, with caveats"]);
    assert_eq!(source.volume(VOLUME)["position"], before);
    // The dry run that the admin has cached is not for a metrics token.
    let watcher = console.signed_in(1, &own[1]);
    let shown = watcher.sees(page, &["A dry run needs an admin token"]);
    assert!(!shown.contains("is not valid at the mirror"));

    source.nodes[0].process.as_ref().unwrap().freeze();
    let stale = [
        "paris is unreachable. Its data is as of ",
        "If paris does not come back",
    ];
    operator.sees("/", &stale);
    operator.sees("/volumes/paris/photos", &stale[..1]);
    operator.sees(page, &["A planned promotion needs the source", "possible"]);
    // Only the console's own token can be recognized without the cluster.
    console.signed_in(0, &own[0]).sees("/volumes", &stale[..1]);
    let unverifiable = format!("token-0={}", "x".repeat(32));
    assert_eq!(console.visitor().sign_in(&[unverifiable]).status, 401);

    let url = regions.mirror_url();
    let promote = [
        "mirror",
        "promote",
        &url,
        "--force",
        "--i-know-the-source-is-dead",
    ];
    mirror.run(&promote).success();
    operator.sees(
        "/",
        &["photos has moved from paris to oslo", "If oslo fails now"],
    );
    operator.sees(page, &["This volume does not follow a source", "Epoch 1"]);
}

#[test]
fn unsafe_or_ambiguous_arguments_are_rejected_with_a_hint() {
    for (arguments, message) in [
        ("helio://127.0.0.1:1 --listen 0.0.0.0:0", "without TLS"),
        ("helio://127.0.0.1:1/photos", "names a volume"),
        ("a/b=helio://127.0.0.1:1", "cannot name a cluster"),
        (
            "a=helio://127.0.0.1:1 a=helio://127.0.0.1:2 --listen 127.0.0.1:0",
            "listed twice",
        ),
    ] {
        let mut command = Command::new(HELIOFS);
        command.arg("console").args(arguments.split(' '));
        run(command.env("HELIOFS_TOKEN", "x".repeat(32))).failure(2, message);
    }
}

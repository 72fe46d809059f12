//! Running clients pick up changed bucket credentials.

use nix::sys::signal::Signal;

use super::deployment::{Deployment, eventually, url};
use crate::support::mirror::{VOLUME, wait_complete};
use crate::support::odd_s3::{Habit, OddS3};

#[test]
fn gateways_proxies_and_workers_pick_up_credentials_that_changed_while_they_were_stopped() {
    crate::support::always_upload();
    let s3 = OddS3::start(&[Habit::Keys("first".to_owned())]);
    let site = Deployment::with_bucket(Some(&s3.url("b")));
    site.add_replica_bucket();
    let source = url(&site.a);
    // Another secret makes these credentials the machine's own, which the cluster's do not replace.
    let save = |key: &str| {
        let saved = site
            .a
            .run_with(&["auth", "saved", "--meta", &source], |auth| {
                auth.args(["--access-key", key, "--secret-key", "own"])
                    .env("XDG_CONFIG_HOME", site.file("config"));
            });
        saved.success();
    };
    save("first");
    let services = [
        site.gateway(&source, &[]),
        site.gateway("saved", &[]),
        site.proxy(&source),
        site.proxy("saved"),
        site.worker(&url(&site.b)),
    ];
    services[0].make_bucket();

    s3.set(&[Habit::Keys("second".to_owned())]);
    services
        .iter()
        .for_each(|it| it.wait_until_unready("credentials"));
    services.iter().for_each(|it| it.process.freeze());
    site.a
        .run(&[
            "config",
            &source,
            "--access-key",
            "second",
            "--secret-key",
            "secret",
        ])
        .success();
    save("second");
    services
        .iter()
        .for_each(|it| it.process.signal(Signal::SIGCONT));

    services.iter().for_each(|it| it.wait_until_ready());
    for gateway in &services[..2] {
        eventually("an upload", || gateway.put("docs/key", "data") == 200);
    }
    wait_complete(&site.a, &site.b, VOLUME);
}

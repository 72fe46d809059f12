//! What each kind of token sees, and that looking changes nothing.

use std::time::Duration;

use heliofs_proto::ids::Ino;
use heliofs_proto::v1::FileKind;

use super::Client;
use super::served::{Console, Visitor, secret};
use crate::support::BACKUP;
use crate::support::token::{keep, token};
use crate::support::{Cluster, wait_for};

/// Two volumes, each with a client. The console's own token is an admin's.
struct Tenants {
    console: Console,
    ours: Client,
    theirs: Client,
    cluster: Cluster,
}

/// What a token of the volume `ours` must never learn.
const THEIRS: [&str; 3] = ["theirs", "their-host", "their-file"];

impl Tenants {
    fn start() -> Self {
        let cluster = Cluster::with_dirs(1, |_, _| None, &[]);
        cluster.format_file("ours", &[BACKUP]);
        cluster.format_file("theirs", &[BACKUP]);
        let ours = Client::attach(&cluster, "ours", "our-host");
        ours.create(Ino::ROOT, "our-file", FileKind::File);
        let theirs = Client::attach(&cluster, "theirs", "their-host");
        theirs.create(Ino::ROOT, "their-file", FileKind::File);
        Self {
            console: Console::start(&[("paris", &cluster.url(), &cluster.token_file)], &[]),
            ours,
            theirs,
            cluster,
        }
    }

    /// Every route that has data, for the volume of `client`.
    fn routes(volume: &str, client: &Client) -> Vec<String> {
        let lists = ["/", "/mirrors", "/volumes", "/clients", "/clients?q=host"];
        let details = [
            format!("/volumes/paris/{volume}"),
            format!("/volumes/paris/{volume}?path=team"),
            format!("/mirrors/paris/{volume}"),
            client.page("paris", volume),
        ];
        lists
            .map(str::to_owned)
            .into_iter()
            .chain(details)
            .collect()
    }

    fn assert_rejected(&self, visitor: &Visitor) {
        for path in Self::routes("ours", &self.ours) {
            let response = visitor.get(&path);
            assert_eq!(response.status, 401, "{path}");
            assert!(!response.text.contains("our-"), "{path}: {}", response.text);
        }
    }

    /// Asks for everything, and returns the responses, none of which has a word of `hidden`.
    fn assert_hidden(&self, visitor: &Visitor, hidden: &[&str]) -> Vec<u16> {
        let all = [("ours", &self.ours), ("theirs", &self.theirs)];
        let paths = all.iter().flat_map(|it| Self::routes(it.0, it.1));
        let each = paths.map(|path| {
            let response = visitor.get(&path);
            for word in hidden {
                assert!(
                    !response.text.contains(word),
                    "{word} at {path}: {}",
                    response.text
                );
            }
            response.status
        });
        each.collect()
    }
}

#[test]
fn every_route_rejects_a_missing_wrong_revoked_or_expired_token() {
    let tenants = Tenants::start();
    let (cluster, console) = (&tenants.cluster, &tenants.console);
    let stranger = console.visitor();
    for wrong in ["", "short", &"x".repeat(32)] {
        assert_eq!(stranger.sign_in(&[format!("token-0={wrong}")]).status, 401);
    }
    assert_eq!(stranger.get("/login?key=").status, 401);
    let right = format!("token-0={}", secret(&cluster.token_file));
    let foreign = ["-d", &right, "-H", "Origin: http://127.0.0.1:1"];
    assert_eq!(stranger.ask("/login", &foreign).status, 403);
    tenants.assert_rejected(&stranger);
    let policy = "content-security-policy: default-src 'none'; script-src 'self';";
    assert!(stranger.get("/").text.contains(policy));

    let revoked = console.signed_in(0, &token(cluster, "revoked", &["ours"]));
    revoked.sees("/volumes/paris/ours", &["our-file"]);
    cluster.admin("delete token revoked").success();
    revoked.sees("/", &["The token is wrong or was revoked."]);
    tenants.assert_rejected(&revoked);

    let brief = token(cluster, "brief", &["ours"]);
    let expired = console.signed_in(0, &brief);
    cluster.admin("update token brief --expires 1s").success();
    expired.sees("/", &["The token `brief` has expired."]);
    tenants.assert_rejected(&expired);
    let again = expired.sign_in(&[format!("token-0={}", secret(&brief))]);
    assert_eq!(again.status, 401);

    let leaving = console.signed_in(0, &cluster.token_file);
    assert_eq!(leaving.ask("/logout", &["-X", "POST"]).status, 303);
    tenants.assert_rejected(&leaving);
}

#[test]
fn a_limited_token_sees_only_its_scope_and_nobody_changes_anything() {
    let tenants = Tenants::start();
    let (cluster, console) = (&tenants.cluster, &tenants.console);
    let reader = token(cluster, "reader", &["ours", "--read-only"]);
    let team = token(cluster, "team", &["ours", "--directory", "/team"]);
    let metrics = token(cluster, "metrics", &["--for", "metrics"]);
    let url = cluster.volume_url("ours");
    let quota = ["quota", "set", &url, "--path", "/team", "--inodes", "77"];
    cluster.run(&quota).success();
    let inside = Client::attach(cluster, "ours", "team-host");
    let lookup = inside.session.lookup(Ino::ROOT, "team".into());
    let directory = inside.runtime.block_on(lookup).unwrap().0.ino;
    inside.create(Ino(directory), "team-file", FileKind::File);
    let positions = || ["ours", "theirs"].map(|it| cluster.volume(it)["position"].clone());
    // Counting the quota and ending the commands' sessions are changes too.
    wait_for("the quota's count", Duration::from_secs(60), || {
        let quotas = cluster.run(&["quota", "list", &url, "--json"]).success();
        (!quotas.out.contains("counting")).then_some(())
    });
    wait_for(
        "the commands' sessions' end",
        Duration::from_secs(60),
        || (cluster.status()["mounts"].as_array()?.len() == 3).then_some(()),
    );
    let before = positions();

    // The admin fills every cache first.
    let admin = console.signed_in(0, &cluster.token_file);
    admin.sees("/volumes/paris/theirs", &["their-file"]);
    admin.sees(
        "/volumes/paris/ours",
        &["our-file", "/team", " of 77", "Restorable"],
    );
    admin.sees(&tenants.theirs.page("paris", "theirs"), &["/their-file"]);
    let secrets = [&cluster.token_file, &reader, &team, &metrics].map(|it| secret(it));
    let secrets = secrets.each_ref().map(String::as_str);
    assert_eq!(tenants.assert_hidden(&admin, &secrets), [200; 18]);

    let reader = console.signed_in(0, &reader);
    reader.sees("/volumes/paris/ours", &["our-file"]);
    reader.sees(
        "/",
        &[
            "No problem in your view",
            "Your token does not show whether",
        ],
    );
    let statuses = tenants.assert_hidden(&reader, &THEIRS);
    assert_eq!(statuses[..9], [200; 9]);
    assert_eq!(statuses[14..], [404; 4]);

    let team = console.signed_in(0, &team);
    team.sees("/volumes/paris/ours", &["team-file"]);
    let outside = [&THEIRS[..], &["our-file", "our-host", "Metadata changes"]].concat();
    let statuses = tenants.assert_hidden(&team, &outside);
    assert_eq!(statuses[..9], [200, 403, 200, 403, 403, 200, 200, 403, 403]);
    assert_eq!(team.get("/volumes/paris/ours?path=..").status, 404);

    let metrics = console.signed_in(0, &metrics);
    metrics.sees("/clients", &["our-host", "their-host"]);
    let statuses = tenants.assert_hidden(&metrics, &["our-file", "their-file", "team-file"]);
    assert_eq!(statuses[..9], [200, 200, 200, 200, 200, 200, 403, 200, 200]);

    assert_eq!(positions(), before);
    assert!(secrets.iter().all(|it| !console.log().contains(it)));
}

#[test]
fn a_new_token_in_the_consoles_file_inherits_nothing_from_the_old_one() {
    let tenants = Tenants::start();
    let (cluster, console) = (&tenants.cluster, &tenants.console);
    let admin = console.signed_in(0, &cluster.token_file);
    admin.sees("/volumes/paris/ours", &["our-file"]);
    let team = token(cluster, "team", &["ours", "--directory", "/team"]);
    keep(&console.token_file, &secret(&team));
    admin.until("/", |_| {
        console.log().contains("switched to a new access token")
    });
    tenants.assert_hidden(&console.signed_in(0, &team), &["our-file", "theirs"]);
    admin.sees("/volumes/paris/theirs", &["their-file"]);
}

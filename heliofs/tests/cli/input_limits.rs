//! Oversized files, names and durations are rejected with a short message that names the limit.

use std::fs;

use heliofs_proto::input;
use heliofs_proto::v1::{self, admin_object::Is};

use crate::cluster::least_privilege::{client, run};
use crate::support::token::keep;
use crate::support::{Cluster, Ran};

fn one_node() -> Cluster {
    Cluster::with_dirs(1, |_, _| None, &[])
}

#[track_caller]
fn assert_rejected(ran: Ran, message: &str) {
    let Ran { code, err, .. } = ran;
    assert!(matches!(code, 1 | 2), "status {code}: {err:.2000}");
    assert!(err.contains(message), "`{message}` is not in: {err:.2000}");
    assert!(err.len() < 2000, "the input is echoed: {err:.2000}");
}

/// Its address is taken, so a node that wrongly accepts its settings exits too.
fn node_command(cluster: &Cluster) -> String {
    format!(
        "meta --id 1 --data-dir other --listen {}",
        cluster.nodes[0].address()
    )
}

#[test]
fn huge_and_endless_files_are_rejected() {
    let cluster = one_node();
    keep(&cluster.directory.join("huge"), &"x".repeat((1 << 20) + 1));
    let node = node_command(&cluster);
    for file in ["huge", "/dev/zero"] {
        for (command, limit) in [
            ("status META --token-file", "64.0 KiB"),
            (
                "admin create token META --for admin --secret-file",
                "64.0 KiB",
            ),
            ("status META --tls-ca", "1 MiB"),
            ("admin apply META -f", "1.0 MiB"),
            (
                "format META/vol --bucket b --encrypt --passphrase-file",
                "1.0 MiB",
            ),
            (
                "format META/vol --bucket b --encrypt --encrypt-key",
                "1.0 MiB",
            ),
            (
                "format META/vol --storage s3 --access-key a --secret-key-file",
                "1.0 MiB",
            ),
            (&format!("{node} --config"), "1.0 MiB"),
            (&format!("{node} --seal-key-file"), "1.0 MiB"),
        ] {
            assert_rejected(run(&cluster, &format!("{command} {file}")), limit);
        }
    }
    keep(&cluster.directory.join("long"), &"x".repeat(8193));
    assert_rejected(
        run(&cluster, "status META --token-file long"),
        "at most 8192",
    );
    keep(&cluster.directory.join("long"), &"x".repeat(8192));
    run(
        &cluster,
        "admin create token META --for admin --secret-file long",
    )
    .success();
    run(&cluster, "status META --token-file long").success();
}

#[test]
fn settings_and_durations_outside_their_range_are_rejected() {
    let cluster = one_node();
    cluster.format_file("vol", &[]);
    let node = node_command(&cluster);
    let long = "x".repeat(100_000);
    for (settings, message) in [
        ("raft.heartbeat = '0s'", "heartbeat must be between 10ms"),
        ("raft.heartbeat = '1ns'", "heartbeat must be between 10ms"),
        ("raft.heartbeat = '18446744073709551615'", "100 years"),
        ("raft.election_max = '2d'", "election_max must be"),
        ("raft.snapshot_timeout = '0s'", "snapshot_timeout must be"),
        ("sessions.lease = '0s'", "lease must be"),
        ("cache.write_buffer = '15E'", "write_buffer must be"),
        (&format!("advertise = '{long}'"), "at most 253"),
        (&format!("{long} = 1"), "line 1"),
        (
            &format!("[mirror]\nof = '{}'\nname = '{long}'", cluster.url()),
            "3 to 63",
        ),
    ] {
        fs::write(cluster.directory.join("node.toml"), settings).unwrap();
        assert_rejected(
            run(&cluster, &format!("{node} --config node.toml")),
            message,
        );
    }
    for (command, takes_zero) in [
        ("admin create token META/vol --expires", false),
        ("cert create --dir tls localhost --valid", false),
        ("mount META/vol /dev/null --compact-interval", false),
        (&format!("{node} --heartbeat"), false),
        ("mirror wait META/vol 0:0 --timeout", true),
        ("config META/vol --deletion-grace", true),
    ] {
        for time in [
            "101y",
            "9223372036854775807",
            "9223372036854775807s9223372036854775808s1000ms",
        ] {
            assert_rejected(run(&cluster, &format!("{command} {time}")), "100 years");
        }
        if takes_zero {
            run(&cluster, &format!("{command} 0s")).success();
            run(&cluster, &format!("{command} 100y")).success();
        } else {
            assert_rejected(run(&cluster, &format!("{command} 0s")), "must be");
        }
    }
}

#[test]
fn an_apply_file_beyond_a_limit_changes_nothing() {
    let cluster = one_node();
    let apply = |regions: String| {
        let text = format!("regions:\n- code: first\n{regions}");
        fs::write(cluster.directory.join("file.yaml"), text).unwrap();
        run(&cluster, "admin apply META -f file.yaml")
    };
    let named = |length| format!("- code: second\n  name: &name {}\n", "x".repeat(length));
    let aliases = |count| {
        (0..count)
            .map(|n| format!("- {{code: copy{n}, name: *name}}\n"))
            .collect::<Vec<_>>()
            .concat()
    };
    assert_rejected(apply(named(3_000_000)), "1.0 MiB");
    assert_rejected(apply(named(1025)), "1024 bytes");
    assert_rejected(
        apply(format!("- code: {}\n", "x".repeat(100_000))),
        "2 to 63",
    );
    assert_rejected(apply(named(100_000) + &aliases(90)), "too large");
    assert!(!cluster.admin("list region").success().out.contains("first"));
    apply(named(1024) + &aliases(2)).success();
}

fn region(note: String, provider: &str) -> v1::AdminObject {
    v1::AdminObject {
        name: "paris".to_owned(),
        note,
        is: Some(Is::Region(v1::Region {
            provider: provider.to_owned(),
        })),
        ..Default::default()
    }
}

#[tokio::test]
async fn nodes_enforce_the_limits_for_any_client() {
    let cluster = one_node();
    cluster.format_file("vol", &[]);
    let admin = client(&cluster, &cluster.token_file);
    let huge = "x".repeat(3_000_000);
    let group = v1::AdminObject {
        name: "near".to_owned(),
        is: Some(Is::ProxyGroup(v1::ProxyGroup {
            addresses: vec!["localhost:1".to_owned(); 1025],
            ..Default::default()
        })),
        ..Default::default()
    };
    let mut errors = Vec::new();
    for object in [
        region(huge.clone(), ""),
        region(String::new(), &huge),
        group,
    ] {
        errors.push(admin.put_object(object, 0).await.unwrap_err());
    }
    let volume = admin.get_volume("vol").await.unwrap();
    let storage = volume
        .storage
        .map(|it| v1::StorageConfig { region: huge, ..it });
    let settings = volume.settings.map(|it| v1::VolumeSettings {
        trash_days: u32::MAX,
        ..it
    });
    for (storage, settings) in [(storage, None), (None, settings)] {
        let update = v1::UpdateVolumeRequest {
            name: "vol".to_owned(),
            storage,
            settings,
            ..Default::default()
        };
        errors.push(admin.update_volume(update).await.unwrap_err());
    }
    for error in errors {
        assert!(error.to_string().contains("exceeds the limit"), "{error}");
    }
}

#[test]
fn an_oversized_value_from_an_earlier_release_does_not_block_other_changes() {
    let stored = region("x".repeat(5000), "");
    input::check_object(&region("x".repeat(5000), "aws"), Some(&stored)).unwrap();
    input::check_object(&region("y".repeat(5000), ""), Some(&stored)).unwrap_err();
}

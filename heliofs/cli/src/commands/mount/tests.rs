//! Compares every flag of `heliofs mount` with the other ways to give the same option.

use std::collections::BTreeSet;

use clap::{CommandFactory, FromArgMatches};
use heliofs_sdk::internal::mount_options::{Definition, Kind, definitions, split};

use super::*;
use crate::cli::Cli;
use crate::service::fstab;

const URL: &str = "helio://127.0.0.1:1/v";

/// Each option meets all of these, so it is compared on invalid values as well.
#[rustfmt::skip]
const VALUES: &[&str] = &[
    "", "0", "3", "-1", "2000", "0.5", "1K", "16M", "1T", "10ms", "2500ms", "2h", "30d",
    "relatime", "complete", "127.0.0.1:9", "a:1=2", "/a/../b",
];
const PATHS: &[&str] = &["", "/a b", "/a=b", "/a:/b"];

fn mount_command() -> clap::Command {
    thread_local! {
        static COMMAND: clap::Command = {
            let mut root = Cli::command();
            root.build();
            root.find_subcommand("mount").unwrap().clone()
        };
    }
    COMMAND.with(Clone::clone)
}

/// `arguments` begin with `mount`.
fn parse(arguments: &[impl AsRef<std::ffi::OsStr>], upgrades: &[String]) -> Outcome<Options> {
    let matches = mount_command().try_get_matches_from(arguments);
    let mut options = Options::from_arg_matches(&matches.map_err(Failure::usage)?).unwrap();
    options.take_options(upgrades)?;
    Ok(options)
}

fn mount(flags: &[&str]) -> Outcome<Options> {
    parse(&[&["mount", URL, "/mnt"], flags].concat(), &[])
}

fn upgraded(flags: &[&str], list: &str) -> Outcome<Options> {
    let sent: Outcome<Vec<_>> = split(list).map(|it| it.for_worker()).collect();
    parse(
        &[&["mount", URL, "/mnt"], flags].concat(),
        &[sent?.join(",")],
    )
}

fn from_fstab(list: &str) -> Outcome<Options> {
    let line = [
        "mount.heliofs",
        URL,
        "/missing/mnt",
        "-o",
        &format!("rw,{list},_netdev"),
    ]
    .map(OsString::from);
    parse(&fstab::translate(line.into_iter())?.unwrap()[1..], &[])
}

/// All that a mount goes by, or the exit status.
fn effect(options: Outcome<Options>) -> Result<String, u8> {
    let Options {
        access,
        mut serving,
        ..
    } = options.map_err(|it| it.code())?;
    serving.given = Default::default();
    // Only fstab has this, and it is no option.
    serving.may_hide_files = false;
    // These take effect through `access`.
    (serving.settings.token_file, serving.settings.tls_ca) = (None, None);
    Ok(format!("{access:?} {serving:?}"))
}

fn assert_means(list: &str, flags: &str) {
    let expected = effect(mount(&Vec::from_iter(flags.split_whitespace()))).unwrap();
    assert_eq!(effect(mount(&["-o", list])), Ok(expected), "{list}");
}

/// Checks one item in all forms, and returns its effect.
fn compare_forms(option: &Definition, item: &str) -> Result<String, u8> {
    let flag = format!("--{item}");
    let expected = effect(mount(&[&flag]));
    assert_eq!(effect(mount(&["-o", item])), expected, "-o {item}");
    assert_eq!(effect(upgraded(&[], item)), expected, "upgrade -o {item}");

    let mut at_boot = vec!["--background", "--wait-for-cluster=60s"];
    at_boot.retain(|it| !it.starts_with(&format!("--{}", option.name)));
    at_boot.push(&flag);
    assert_eq!(
        effect(from_fstab(item)),
        effect(mount(&at_boot)),
        "{item} in fstab"
    );

    if let Ok(parent) = mount(&["-o", item]) {
        let arguments = child_arguments(&parent, vec![URL.into()], "/mnt".as_ref(), 0).unwrap();
        let child = effect(parse(&arguments, &[]));
        if option.is_private || option.name == "at" {
            assert_eq!(child, effect(mount(&[])), "{item} is in the arguments");
        } else {
            assert_eq!(child, expected, "{item} in the background");
        }
    }
    expected
}

#[test]
fn the_table_has_every_flag() {
    let command = mount_command();
    let visible = command.get_arguments().filter(|it| !it.is_hide_set());
    let flags = visible.flat_map(|it| it.get_long_and_visible_aliases().unwrap_or_default());
    let mut flags = BTreeSet::from_iter(flags);
    for option in definitions() {
        assert!(flags.remove(option.name), "{}", option.name);
        flags.retain(|it| !option.aliases.contains(it));
    }
    assert_eq!(
        flags,
        BTreeSet::from(["help", "json", "verbose", "version"])
    );
}

#[test]
fn every_flag_equals_its_option_in_a_list_in_fstab_in_an_upgrade_and_in_the_background() {
    let mut effects = BTreeSet::from([effect(mount(&[])).unwrap()]);
    for option in definitions() {
        let values = match option.kind {
            Kind::Secret(_) => continue,
            Kind::Switch(_) => &[],
            Kind::Path(_) => PATHS,
            Kind::Value(_) => VALUES,
        };
        let mut items = Vec::from_iter(values.iter().map(|it| format!("{}={it}", option.name)));
        items.extend(option.words.is_empty().then(|| option.name.to_owned()));
        let before = effects.len();
        effects.extend(items.iter().flat_map(|it| compare_forms(option, it)));
        // That one needs a real certificate, which the tests in `store::minimal_container` have.
        let has_own_effect = effects.len() > before || option.name == "bucket-ca";
        assert!(has_own_effect, "{}", option.name);
    }
}

#[test]
fn the_help_shows_the_defaults_and_choices_that_apply() {
    for option in definitions() {
        if let Some(default) = option.default {
            assert_means(&format!("{}={default}", option.name), "");
        }
        for choice in option.choices {
            option.check(choice).unwrap();
        }
    }
}

#[test]
fn every_switch_honours_its_value() {
    for option in definitions().filter(|it| matches!(it.kind, Kind::Switch(_))) {
        let (name, flag) = (option.name, format!("--{}", option.name));
        for (on, off) in [("true", "false"), ("1", "0"), ("On", "OFF"), ("yes", "no")] {
            assert_means(&format!("{name}={on}"), &flag);
            assert_means(&format!("{name},{name}={off}"), "");
        }
        let turned_off = upgraded(&[&flag], &format!("{name}=false"));
        assert_eq!(effect(turned_off), effect(mount(&[])), "{name}");
        for wrong in ["", "maybe"] {
            assert_eq!(effect(mount(&["-o", &format!("{name}={wrong}")])), Err(2));
        }
        if let Some(opposite) = option.opposite {
            assert_means(&format!("{name},{opposite}"), "");
            assert_means(&format!("{opposite}=false"), &flag);
        }
    }
}

#[test]
fn other_spellings_and_repeated_options_have_their_documented_meaning() {
    for (list, flags) in [
        ("ro,rw,allow_other", "-r --allow-other"),
        ("async,defaults", ""),
        ("sync,async", "--close-sync --dir-sync --write-sync"),
        ("dirsync,relatime", "--dir-sync --atime relatime"),
        ("atime", "--atime strictatime"),
        ("token-file=/t\r", "--token-file /t"),
        (
            "cache-dir=/a,cache-dir=/b:/c",
            "--cache-dir /b --cache-dir /c",
        ),
        ("proxy-group=a:1,proxy-group=b:1", "--proxy-group a:1,b:1"),
        ("proxy-group=a:1,no-proxy-group", "--no-proxy-group"),
        ("passphrase-file=/p,encrypt-rsa-key=/k", "--encrypt-key /k"),
    ] {
        assert_means(list, flags);
    }
}

#[test]
fn an_upgrade_replaces_the_token_the_proxies_and_a_ca_that_is_gone() {
    let list = "token-file=/t,proxy-group=b:1,proxy-group=c:1";
    let changed = upgraded(&["--token=old", "--proxy-group=a:1"], list);
    assert_eq!(
        effect(changed).unwrap(),
        effect(mount(&["-o", list])).unwrap()
    );
    let error = upgraded(&["-o", "bucket-ca=/old.pem"], "bucket-ca=/new.pem").unwrap_err();
    assert!(error.message().contains("/new.pem"), "{error}");
}

#[test]
fn a_mount_of_an_earlier_release_defers_until_an_upgrade_turns_that_off() {
    for (version, list, defers) in [
        (1, "", true),
        (2, "cache-size=1G", true),
        (2, "no-deferred", false),
        (3, "", false),
        (3, "deferred", true),
    ] {
        let mut identity = Identity::default();
        identity.version = version;
        let mut options = mount(&[]).unwrap();
        let inherited = prost::Message::encode_to_vec(&identity);
        options.inherit_mode(&inherited).unwrap();
        options.take_options(&[list.to_owned()]).unwrap();
        assert_eq!(
            options.settings().deferral.deferred,
            defers,
            "{version} {list}"
        );
    }
}

#[test]
fn an_upgrade_spells_options_so_that_other_releases_understand_them() {
    let sent = split("writeback=off,atime=noatime,later=1").map(|it| it.for_worker().unwrap());
    assert_eq!(Vec::from_iter(sent), ["no-writeback", "noatime", "later=1"]);
}

#[test]
fn invalid_lists_are_usage_errors_that_repeat_no_secret() {
    let lists = "rw=false noatime=0 cache-dir=/a: io-timeout=10ms max-readahead=64 max-uploads=0 \
        inline-max=257K \
        max-downloads=2000 segment-size=1K segment-size=16M,buffer-size=8M proxy-group=a threads=x \
        no-keeper,auto-upgrade token=hush secret-key=hush secret-key2=hush password=hush";
    for list in lists.split(' ') {
        let error = mount(&["-o", list]).unwrap_err();
        assert_eq!(error.code(), 2, "{list}");
        assert!(!error.message().contains("hush"), "{error}");
    }
}

/// What mount(8) hands to its helpers, as util-linux 2.38 does.
#[test]
fn all_that_mount_passes_on_is_taken() {
    let passed = "rw,ro,nosuid,nodev,noexec,suid,dev,exec,sync,dirsync,mand,silent,iversion,lazytime,noatime,nodiratime,relatime,\
                  strictatime,nosymfollow,user,user=joe,users,_netdev,_rnetdev,nofail,helper=heliofs,uhelper=udisks2,sub,nosub";
    let typed = "defaults,async,auto,noauto,atime,diratime,norelatime,nostrictatime,nolazytime,noiversion,nomand,loud,symfollow,nouser,\
                 nousers,owner,noowner,group,nogroup,comment=x,x-systemd.automount,X-mount.mkdir";
    mount(&["-o", passed, "-o", typed]).unwrap();
}

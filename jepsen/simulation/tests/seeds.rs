//! The command as developers use it.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::process::Command;

fn simulate(arguments: &[&str]) -> (bool, String) {
    let ran = Command::new(env!("CARGO_BIN_EXE_simulate"))
        .args(arguments)
        .output()
        .unwrap();
    (
        ran.status.success(),
        String::from_utf8([ran.stdout, ran.stderr].concat()).unwrap(),
    )
}

/// How many of `long` seeds to run: all in `make test-long`, and a tenth in `make test`.
fn seeds(long: u32) -> String {
    if is_long() { long } else { (long / 10).max(20) }.to_string()
}

fn is_long() -> bool {
    std::env::var_os("HELIOFS_LONG").is_some()
}

#[test]
fn a_seed_gives_the_same_trace_each_time_and_another_seed_another() {
    let trace = |seed: u64| simulate(&["--trace", "--seed", &seed.to_string()]).1;
    let traces: Vec<String> = (1..=30).map(trace).collect();
    for (seed, first) in (1..).zip(&traces) {
        assert!(
            first.contains(" begins") && first.contains("last Ok "),
            "{first}"
        );
        assert!(*first == trace(seed), "seed {seed}");
    }
    assert!(traces.windows(2).all(|pair| pair[0] != pair[1]));
}

#[test]
fn half_of_the_mounts_have_the_default_options() {
    let trace = |seed: u64| simulate(&["--trace", "--seed", &seed.to_string()]).1;
    let traces: String = (1..=60).map(trace).collect();
    let [default, other] =
        ["is_default=true", "is_default=false"].map(|it| traces.matches(it).count());
    assert!(default >= other && other > 0, "{default} and {other}");
}

#[test]
fn schedules_with_faults_break_no_promise() {
    let (is_valid, said) = simulate(&["--seeds", &seeds(1000), "--jobs", "1"]);
    assert!(is_valid, "{said}");
}

#[test]
fn schedules_break_no_promise_with_a_trash_and_a_quota() {
    let (is_valid, said) = simulate(&["--production", "--seeds", &seeds(400), "--jobs", "1"]);
    assert!(is_valid, "{said}");
}

#[test]
fn schedules_break_no_promise_on_an_encrypted_volume() {
    for (scene, long) in [(&[][..], 400), (&["--scene", "synced-log"], 100)] {
        let encrypted = ["--encrypt", "--seeds", &seeds(long), "--jobs", "1"];
        let (is_valid, said) = simulate(&[&encrypted[..], scene].concat());
        assert!(is_valid, "{said}");
    }
}

#[test]
fn schedules_break_no_promise_when_the_leader_tracks_few_inodes() {
    for (scene, max) in [(&[][..], "2"), (&[], "6"), (&["--scene", "long-open"], "2")] {
        let few = ["--tracked-inodes", max, "--seeds", &seeds(300)];
        let (is_valid, said) = simulate(&[&few[..], scene].concat());
        assert!(is_valid, "{max} inodes, {scene:?}: {said}");
    }
    let overflows = |seed: u32| {
        let traced = [
            "--tracked-inodes",
            "2",
            "--trace",
            "--seed",
            &seed.to_string(),
        ];
        simulate(&traced).1.contains("an untracked inode")
    };
    assert!((1..=20).any(overflows));
}

/// A variant that breaks a rule, the scene that shows it, and the checker that reports it.
const BROKEN_RULES: &[(&str, Option<&str>, &str)] = &[
    ("no-recall", None, ""),
    ("no-check", Some("reopened-and-silent"), "covering"),
    ("loose-check", Some("early-close"), "covering"),
    ("late-under-hold", Some("removal-of-written"), "covering"),
    ("file-not-named", Some("removal-of-written"), "covering"),
    ("by-session", Some("lost-session"), ""),
    ("sent-again", Some("lost-session"), ""),
    ("forgetful", Some("alone-again"), "refusals"),
    ("forgetful", Some("crash-in-commit"), ""),
    ("early-yield", Some("reopened"), "histories"),
    ("early-hold", Some("held-again"), "histories"),
    ("late-waits", Some("crossed"), "liveness"),
    ("trust-stays", Some("cut-off-writer"), "histories"),
    ("trust-stays", Some("late-renewal"), "a lapse"),
    ("quiet-change", None, ""),
    ("hasty-writer", Some("leased-reads"), "histories"),
    ("unreported-open", Some("leased-open"), "open files"),
    ("hasty-leader", Some("open-across-election"), "open files"),
    ("hasty-lock", Some("lock-across-election"), "lock"),
    ("old-report", Some("open-across-election"), "open files"),
    ("passed-is-closed", Some("open-and-silent"), "open files"),
    ("overtake", Some("cut-after-close"), "histories"),
    ("rename-refused", Some("refused-save"), "histories"),
    ("early-unlock", None, "counter"),
    ("silent-loss", Some("lost-lock"), "locks"),
    ("lost-disk", None, "blocks"),
    ("unshared-buffer", Some("worker-crash"), "writes"),
    ("lost-attributes", None, "attributes"),
    ("outage-yield", Some("outage-next-job"), "closes"),
    ("hasty-close", Some("filled-by-both"), "closes"),
    ("hasty-close", Some("slow-link"), "backlog"),
    ("name-first", Some("crash-after-rename"), "published"),
    ("name-first", Some("crash-after-link"), "published"),
    (
        "name-first",
        Some("crash-after-ancestor-rename"),
        "published",
    ),
    ("listing-waits", Some("outage-listing"), "listings"),
    ("no-reservation", Some("filled-by-other"), "closes"),
    ("no-reservation", Some("inodes-limited-late"), ""),
    ("unfenced", Some("fence-lapses"), "fence"),
    ("unfenced", Some("fenced-close"), "fence"),
    ("shared-fate", Some("rejected-name"), "closes"),
    ("hollow-sync", Some("crash-after-sync"), "closes"),
    ("uncounted", Some("rejected-data"), "losses"),
    ("long-grace", Some("idle-clients-vanish"), "bystanders"),
    ("no-expiry", Some("idle-clients-vanish"), "expiry"),
    ("hasty-lock", Some("holders-vanish"), "locks"),
    ("hasty-leader", Some("holders-vanish"), ""),
];

/// All rules in one test would come close to the limit for a hanging test on a busy machine.
fn broken_rules_are_noticed(quarter: usize) {
    for &(variant, scene, by) in BROKEN_RULES.iter().skip(quarter).step_by(4) {
        let scene = scene.map_or(Vec::new(), |scene| vec!["--scene", scene]);
        let broken = ["--seeds", "10000", "--jobs", "1", "--variant", variant];
        let (is_valid, said) = simulate(&[&broken[..], &scene].concat());
        assert!(
            !is_valid && said.starts_with("seed ") && said.contains(by),
            "{variant}: {said}"
        );
        let seed = said.split([' ', ':']).nth(1).unwrap();
        assert!(
            simulate(&[&["--seed", seed], &scene[..]].concat()).0,
            "{seed} fails without {variant}, too"
        );
    }
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_noticed_first_quarter() {
    broken_rules_are_noticed(0);
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_noticed_second_quarter() {
    broken_rules_are_noticed(1);
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_noticed_third_quarter() {
    broken_rules_are_noticed(2);
}

#[test]
fn each_rule_that_is_broken_on_purpose_is_noticed_fourth_quarter() {
    broken_rules_are_noticed(3);
}

fn holds(scene: &str, long: u32) {
    let (is_valid, said) = simulate(&["--scene", scene, "--seeds", &seeds(long)]);
    assert!(is_valid, "{said}");
}

#[test]
fn a_late_renewal_keeps_the_cache_and_hides_no_change() {
    holds("late-renewal", 600);
}

#[test]
fn a_writer_that_is_cut_off_does_not_read_its_own_outdated_file() {
    holds("cut-off-writer", 200);
}

#[test]
fn a_file_that_was_made_a_while_ago_is_not_taken_for_empty() {
    holds("repeated-create", 20);
}

#[test]
fn a_file_that_was_closed_without_its_lease_covers_no_later_write() {
    holds("early-close", 20);
}

#[test]
fn a_removed_file_is_opened_whole_or_not_at_all() {
    holds("open-beside-removal", 100);
}

#[test]
fn a_commit_is_not_refused_for_being_quicker_than_its_create() {
    holds("quick-save", 20);
}

#[test]
fn a_name_that_was_missing_is_found_as_soon_as_another_mount_has_made_it() {
    holds("missing-name", 300);
}

#[test]
fn reads_under_a_lease_need_no_leader_and_miss_nothing_that_others_have_seen() {
    holds("leased-reads", 1000);
}

#[test]
fn a_file_that_is_open_under_a_read_lease_outlives_its_name() {
    holds("leased-open", 200);
}

#[test]
fn idle_clients_that_vanish_delay_nobody_and_expire_under_changing_leaders() {
    holds("idle-clients-vanish", 200);
}

#[test]
fn a_dead_client_costs_only_what_it_held_and_a_slow_one_keeps_it() {
    holds("holders-vanish", 300);
}

#[test]
fn an_evicted_client_loses_its_lock_and_keeps_its_other_closed_files() {
    holds("evicted", 200);
}

#[test]
fn a_snapshot_waits_only_for_the_writers_of_its_tree() {
    holds("copy-beside-writers", 200);
}

#[test]
fn a_snapshot_has_closed_files_that_have_lost_their_delegation() {
    holds("copy-of-late-data", 100);
}

#[test]
fn a_dead_reader_delays_a_writer_by_one_lease_at_most() {
    holds("dead-reader", 50);
}

#[test]
fn neither_a_distant_reader_nor_the_removal_of_its_files_waits_for_each_file() {
    holds("distant-tree", 100);
}

#[test]
fn opening_ahead_hides_no_change_and_recalls_no_delegation() {
    holds("opened-ahead", 100);
}

#[test]
fn a_reader_sees_each_step_of_a_recursive_chmod_and_removal() {
    holds("changed-tree", 100);
}

#[test]
fn open_files_and_locks_outlive_the_leader() {
    holds("open-across-election", 20);
    holds("lock-across-election", 20);
}

#[test]
fn the_return_of_a_delegation_does_not_end_the_next_one() {
    holds("held-again", 20);
}

#[test]
fn a_late_removal_takes_effect_where_others_have_only_looked() {
    holds("late-removal", 20);
}

#[test]
fn a_late_removal_leaves_what_others_have_written_since() {
    holds("removal-of-written", 50);
}

#[test]
fn a_mount_that_is_alone_again_answers_ahead_and_loses_nothing_to_who_comes_back() {
    holds("alone-again", 300);
}

#[test]
fn a_new_leader_lets_nobody_past_a_holder_that_is_some_seconds_late() {
    holds("slow-return", 50);
}

#[test]
fn names_that_were_answered_take_effect_once_after_their_session_has_ended() {
    holds("lost-session", 50);
}

#[test]
fn a_mount_s_own_commit_is_no_conflict_after_its_session_has_ended() {
    holds("lost-answer", 50);
}

#[test]
fn an_open_file_outlives_its_name_while_its_mount_is_passed_over() {
    holds("open-and-silent", 50);
}

#[test]
fn what_is_written_under_the_hold_of_a_directory_is_seen_by_whoever_looks() {
    holds("reopened", 200);
}

#[test]
fn what_is_written_under_the_hold_of_a_directory_and_comes_late_covers_nothing() {
    holds("reopened-and-silent", 100);
}

#[test]
fn a_file_that_waits_for_the_bucket_holds_up_no_other_directory_and_no_name_overtakes_it() {
    holds("reopened-without-bucket", 100);
}

#[test]
fn writes_beside_those_of_others_are_not_refused_when_their_directory_becomes_private() {
    holds("reopened-unstored", 300);
}

#[test]
fn two_mounts_that_keep_files_open_for_long_lose_none_of_each_others_writes() {
    holds("long-open", 1000);
}

#[test]
fn a_truncation_follows_the_writes_before_it() {
    holds("cut-after-close", 50);
}

#[test]
fn an_answer_that_a_commit_has_overtaken_does_not_shorten_the_file() {
    holds("chmod-beside-commit", 20);
}

#[test]
fn two_holders_that_change_each_others_files_do_not_wait_for_ever() {
    holds("crossed", 50);
}

#[test]
fn a_file_whose_data_is_refused_replaces_no_other() {
    holds("refused-save", 50);
}

#[test]
fn a_program_that_has_lost_its_lock_is_told_and_writes_nothing() {
    holds("lost-lock", 50);
}

#[test]
fn what_could_not_be_stored_under_a_lock_covers_nothing_of_the_next() {
    holds("unstored-unlock", 50);
}

#[test]
fn release_locks_drops_only_the_locks_of_its_owner_and_kind() {
    holds("released-by-owner", 20);
}

#[test]
fn staged_data_is_stored_or_kept_aside_alike_after_a_crash_and_after_a_lost_session() {
    holds("staged", 100);
}

#[test]
fn a_closed_file_survives_a_bucket_outage_whatever_other_mounts_do() {
    holds("outage-next-job", 100);
}

#[test]
fn a_listing_during_a_bucket_outage_is_correct_and_does_not_harm_the_writer() {
    holds("outage-listing", 100);
}

#[test]
fn an_open_after_a_failed_or_abandoned_close_gets_its_writes_or_fails() {
    holds("unfinished-close", 300);
}

#[test]
fn a_buffered_attribute_never_undoes_a_later_change() {
    holds("later-attributes", 500);
}

#[test]
fn a_close_succeeds_only_if_the_file_fits() {
    holds("filled-by-other", 100);
    holds("filled-by-both", 100);
}

#[test]
fn closes_wait_for_a_slow_link() {
    holds("slow-link", 100);
}

#[test]
fn a_published_file_is_whole_after_a_crash() {
    holds("crash-after-rename", 100);
    holds("crash-after-link", 100);
    holds("crash-after-remote-rename", 100);
    holds("crash-after-ancestor-rename", 100);
}

#[test]
fn a_worker_that_crashes_at_any_transition_loses_nothing() {
    let seeds = if is_long() { "100" } else { "4" };
    let (is_valid, said) = simulate(&["--scene", "worker-crash", "--seeds", seeds]);
    assert!(is_valid && !said.contains(" at 0 transitions"), "{said}");
}

#[test]
fn a_commit_that_was_in_flight_at_a_crash_takes_effect_once() {
    holds("crash-in-commit", 1000);
}

#[test]
fn a_commit_that_has_timed_out_takes_effect_once() {
    holds("overdue-commit", 500);
}

#[test]
fn closed_files_survive_a_crash_after_an_fsync_of_their_directory() {
    holds("crash-after-sync", 100);
}

#[test]
fn synced_appends_survive_a_crash_and_reach_the_bucket() {
    holds("synced-log", 100);
}

#[test]
fn a_conflict_spares_unrelated_files_and_is_reported() {
    holds("rejected-name", 100);
    holds("rejected-data", 100);
}

#[test]
fn deferred_creates_reach_an_inode_limit_exactly_and_survive_a_new_one() {
    holds("inodes-filled", 100);
    holds("inodes-limited-late", 300);
}

#[test]
fn deferred_removals_reach_a_trash_that_is_switched_on() {
    holds("crossed-removals", 100);
}

#[test]
fn a_lapsed_fence_lease_ends_the_deferring_and_loses_nothing() {
    holds("fence-lapses", 200);
    holds("fenced-close", 50);
}

#[test]
fn mounts_that_create_in_one_directory_miss_no_name_and_lose_no_file() {
    holds("shared-creates", 300);
}

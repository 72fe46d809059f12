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

#[test]
fn a_seed_gives_the_same_trace_each_time_and_another_seed_another() {
    let trace = |seed: u64| simulate(&["--trace", "--seed", &seed.to_string()]).1;
    let traces: Vec<String> = (1..=30).map(trace).collect();
    for (seed, first) in (1..).zip(&traces) {
        assert!(
            first.contains(" begins") && first.contains(" Ok "),
            "{first}"
        );
        assert!(*first == trace(seed), "seed {seed}");
    }
    assert!(traces.windows(2).all(|pair| pair[0] != pair[1]));
}

#[test]
fn schedules_with_faults_break_no_promise() {
    let (is_valid, said) = simulate(&["--seeds", "500", "--jobs", "1"]);
    assert!(is_valid, "{said}");
}

/// A create whose answer was lost is answered again, after another mount has written to the file.
#[test]
fn a_file_that_was_made_a_while_ago_is_not_taken_for_empty() {
    let (is_valid, said) = simulate(&["--trace", "--seed", "2901"]);
    assert!(is_valid, "{said}");
    let creates = said.matches(r#"of 2: None Some(Create(Create { parent: 4100, name: b"0""#);
    assert_eq!(
        creates.count(),
        2,
        "this seed has another schedule now: {said}"
    );
}

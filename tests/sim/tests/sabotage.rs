//! Checks that the Raft simulation detects deliberate bugs in the store, and passes without them.
//! The variable `CARAVEL_SABOTAGE` selects a bug.
//!
//! `cargo test --workspace --features caravel-sim/sabotage --test sabotage`

use std::process::Command;

/// Each bug must be detected within this many seeds.
const SEEDS: &str = "12";

/// Runs the simulation with a bug. Returns whether all seeds passed, and its output.
fn simulate(sabotage: &str, seeds: &str) -> (bool, String) {
    // `--first` stops at the first seed that fails.
    let output = Command::new(env!("CARGO_BIN_EXE_caravel-sim"))
        .args(["--seeds", seeds, "--first"])
        .env("CARAVEL_SABOTAGE", sabotage)
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    // The summary line counts the seeds that have failed as "broken".
    (stdout.contains(", 0 broken;"), stdout)
}

/// Asserts that the bug `sabotage` fails the simulation with a message that contains `expected`.
fn assert_detected(sabotage: &str, expected: &str) {
    let (passed, stdout) = simulate(sabotage, SEEDS);
    assert!(!passed, "{sabotage} was not detected:\n{stdout}");
    assert!(stdout.contains(expected), "{sabotage}: {stdout}");
}

#[test]
fn a_skipped_flush_is_detected() {
    assert_detected("skip-flush", "its log lacks entry");
}

#[test]
fn a_vote_granted_before_it_is_stored_is_detected() {
    assert_detected("early-vote", "granted");
}

#[test]
fn a_stale_read_from_a_deposed_leader_is_detected() {
    assert_detected("stale-read", "a consistent read");
}

#[test]
fn a_dropped_watch_event_is_detected() {
    assert_detected("drop-event", "watch contract");
}

#[test]
fn a_controllers_write_forwarded_to_a_new_leader_is_detected() {
    assert_detected("forward-loop", "a controller's write");
}

#[test]
fn a_vote_based_on_a_rolled_back_log_is_detected() {
    assert_detected("trust-disk", "state machine safety");
}

#[test]
fn a_log_that_grows_without_bound_for_a_slow_follower_is_detected() {
    assert_detected("pin-log", "log retention: server");
}

#[test]
fn a_log_trimmed_while_a_follower_catches_up_is_detected() {
    assert_detected("trim-under-snapshot", "does not catch up");
}

#[test]
fn the_simulation_passes_without_a_bug() {
    let (passed, stdout) = simulate("", "2");
    assert!(passed, "{stdout}");
}

//! Runs a few short seeds and checks that the simulator is deterministic. `tests/sim/run` has the
//! long runs.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::{process::Command, thread};

/// Runs the simulator. Returns whether it succeeded, and its output.
fn simulate(arguments: &[&str]) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_quipu-sim"))
        .args(arguments)
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    (output.status.success(), printed)
}

#[test]
fn short_run_violates_no_invariant() {
    let (good, printed) = simulate(&["--seeds=1", "--first-seed=2", "--minutes-each=0.4"]);
    assert!(good, "{printed}");
}

#[test]
fn returning_replica_catches_up() {
    let (good, printed) = simulate(&["--seeds=1", "--first-seed=1", "--minutes-each=0.5"]);
    assert!(good, "{printed}");
}

#[test]
fn same_seed_gives_same_trace() {
    assert_repeatable(&["--minutes-each=0.2"]);
}

#[test]
fn same_seed_gives_same_trace_of_whole_brokers() {
    assert_repeatable(&["--minutes-each=0.2", "--brokers"]);
}

#[test]
fn redis_clients_violate_no_invariant() {
    let (good, printed) = simulate(&["--brokers", "--front=streams", "--minutes-each=0.1"]);
    assert!(good, "{printed}");
}

#[test]
fn random_operator_violates_no_invariant() {
    let (good, printed) = simulate(&["--operator", "--minutes-each=2"]);
    assert!(good, "{printed}");
}

#[test]
fn same_seed_gives_same_trace_of_the_operator() {
    assert_repeatable(&["--minutes-each=1", "--operator"]);
}

fn assert_repeatable(options: &[&str]) {
    let run = |seed| simulate(&[&["--one", seed], options].concat()).1;
    let [first, again, other] = thread::scope(|scope| {
        ["--first-seed=7", "--first-seed=7", "--first-seed=8"]
            .map(|seed| scope.spawn(move || run(seed)))
            .map(|running| running.join().unwrap())
    });
    assert!(first.contains("fingerprint"), "{first}");
    assert_eq!(first, again);
    assert_ne!(first, other);
}

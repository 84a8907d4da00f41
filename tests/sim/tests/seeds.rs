//! Runs a few short seeds and checks that the simulator is deterministic. For long runs, use `cargo
//! run -p quipu-sim --release -- --seeds N`.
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
    let run = |seed| simulate(&["--one", seed, "--minutes-each=0.2"]).1;
    let [first, again, other] = thread::scope(|scope| {
        ["--first-seed=7", "--first-seed=7", "--first-seed=8"]
            .map(|seed| scope.spawn(move || run(seed)))
            .map(|running| running.join().unwrap())
    });
    assert!(first.contains("fingerprint"), "{first}");
    assert_eq!(first, again);
    assert_ne!(first, other);
}

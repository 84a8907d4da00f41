//! The hold of the feature level. `tests/compatibility/run` also returns to an older release.

use quipu_tests::{Broker, Launch, scratch};

use super::words;

fn status(broker: &Broker) -> String {
    let command = words("cluster status --wait 60");
    broker.client_ok(&command, b"").unwrap()
}

#[test]
fn a_hold_at_the_floor_lasts_until_the_upgrade_is_finalized() {
    let directory = scratch().unwrap();
    let start = |level: &str| {
        let hold = format!("export QUIPU_HOLD_FEATURE_LEVEL={level}");
        let launch = Launch::dev(&directory.path().join("data"));
        launch.prelude(&hold).start()
    };
    let refusal = |level| format!("{:#}", start(level).unwrap_err());

    for wrong in ["0.6", "11"] {
        assert!(refusal(wrong).contains("use 12, the feature level of release 0.6"));
    }
    assert!(!directory.path().join("data/FORMAT").exists());

    let held = start("12").unwrap();
    held.client_ok(&words("queue create jobs"), b"").unwrap();
    held.client_ok(&words("queue send jobs"), b"a\n").unwrap();
    assert!(status(&held).contains("the feature level is 12 of"));
    held.terminate().unwrap();
    // The node could not register at this level if it had written a newer record.
    start("12").unwrap().terminate().unwrap();

    let finalized = start("").unwrap();
    assert!(!status(&finalized).contains("feature level"));
    finalized.terminate().unwrap();
}

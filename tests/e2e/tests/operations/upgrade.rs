//! The hold of the feature level. `tests/compatibility/run` also returns to an older release.

use quipu_tests::{Broker, Launch, scratch};

use super::{assert_refused, words};

fn status(broker: &Broker) -> String {
    let command = words("cluster status --wait 60");
    broker.client_ok(&command, b"").unwrap()
}

#[test]
fn a_hold_keeps_newer_records_out_until_the_upgrade_is_finalized() {
    let directory = scratch().unwrap();
    let start = |level: &str| {
        let hold = format!("export QUIPU_HOLD_FEATURE_LEVEL={level}");
        let launch = Launch::dev(&directory.path().join("data"));
        launch.prelude(&hold).start()
    };
    let refusal = |level| format!("{:#}", start(level).unwrap_err());
    let of_level_9 = words("cluster config --set leader.replication.throttled.rate=1000000");

    for wrong in ["f3b5dd26", "2"] {
        assert!(refusal(wrong).contains("8 for 0.3"));
    }

    let held = start("8").unwrap();
    held.client_ok(&words("queue create jobs"), b"").unwrap();
    held.client_ok(&words("queue send jobs"), b"a\n").unwrap();
    assert_refused(held.client(&of_level_9, b""), "QUIPU_HOLD_FEATURE_LEVEL");
    assert!(status(&held).contains("the feature level is 8 of"));
    held.terminate().unwrap();
    // The node could not register at this level if it had written a newer record.
    start("8").unwrap().terminate().unwrap();

    let finalized = start("").unwrap();
    finalized.client_ok(&of_level_9, b"").unwrap();
    assert!(!status(&finalized).contains("feature level"));
    finalized.terminate().unwrap();

    assert!(refusal("8").contains("the cluster has used feature level"));
}

//! Tests the expiry of Redis streams, also beside the other readers of their topics.

use anyhow::Result;
use quipu_tests::scratch;

use super::fronts::{Fronts, eventually};

#[test]
fn an_idle_stream_expires_with_its_topic_also_across_a_crash() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    for (key, ms) in [
        ("idle", 1500),
        ("kept", 3_600_000),
        ("persisted", 3_600_000),
    ] {
        fronts.redis(&format!("XADD {key} * a b"))?;
        assert_eq!(fronts.count(&format!("PEXPIRE {key} {ms}"))?, 1);
    }
    assert_eq!(fronts.count("PERSIST persisted")?, 1);
    fronts.broker.kill()?;

    let fronts = Fronts::start(directory.path())?;
    eventually("the deletion of the topic", || {
        fronts
            .cli("topic list")
            .is_ok_and(|it| !it.contains("idle"))
    });
    assert_eq!(fronts.count("EXISTS idle kept persisted")?, 2);
    assert!((3000..=3600).contains(&fronts.count("TTL kept")?));
    assert_eq!(fronts.count("TTL persisted")?, -1);
    Ok(())
}

#[test]
fn an_entry_after_the_expiry_starts_a_new_stream() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    for round in 0..5 {
        fronts.redis("XGROUP CREATE job g 0 MKSTREAM")?;
        fronts.redis("XADD job * old 1")?;
        assert_eq!(fronts.count("PEXPIRE job 20")?, 1);
        // The time has certainly passed, but the upkeep may not have noticed it.
        std::thread::sleep(std::time::Duration::from_millis(22));
        fronts.redis(&format!("XADD job * new {round}"))?;
        assert_eq!(
            fronts.redis("XRANGE job - +")?[1..],
            ["new", &*round.to_string()]
        );
        assert_eq!(fronts.count("TTL job")?, -1);
        assert_eq!(fronts.count("EXPIRE job 0")?, 1);
        assert_eq!(fronts.count("EXISTS job")?, 0);
    }
    Ok(())
}

#[test]
fn a_stream_that_may_not_be_deleted_does_not_expire() -> Result<()> {
    let directory = scratch()?;
    let fronts = Fronts::start(directory.path())?;
    fronts.redis("XADD read * a b")?;
    fronts.cli("queue create read --group audit --from earliest")?;
    let refusal = fronts.redis("EXPIRE read 1").unwrap_err().to_string();
    assert!(refusal.contains("delete that queue first"), "{refusal}");

    fronts.redis("XADD guarded * a b")?;
    assert_eq!(fronts.count("EXPIRE guarded 3600")?, 1);
    fronts.cli("cluster config --set delete.topic.enable=false")?;
    fronts.redis("PEXPIRE guarded 1")?;
    eventually("the end of the expiry", || {
        fronts.count("TTL guarded").is_ok_and(|it| it == -1)
    });
    assert_eq!(fronts.count("XLEN guarded")?, 1);
    Ok(())
}

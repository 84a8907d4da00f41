//! An export that a release began continues with each record exactly once.

use std::fs;

use quipu_tests::{Launch, compatibility::unpack, scratch};

use crate::fixture::Fixture;

/// The topic has the numbers 0 to 29 in partition 0, and 100 to 109 in partition 1. The export
/// began at offset 5, and ended at the numbers 19 and 109.
fn continues_exactly_once(archive: &str) {
    let dir = scratch().unwrap();
    unpack(archive, dir.path()).unwrap();
    let broker = Launch::dev(&dir.path().join("data")).start().unwrap();
    let fixture = Fixture { broker, dir };
    assert!(fixture.numbers(0).into_iter().eq(5..20));
    let manifest = fixture.dir.path().join("out/t/_export.json");
    let original = fs::read(&manifest).unwrap();

    fixture.produce(1, 110..115);
    for _ in 0..2 {
        fixture.ok("export t --out out");
        assert!(fixture.numbers(0).into_iter().eq(5..30));
        assert!(fixture.numbers(1).into_iter().eq(105..115));
    }
    assert_eq!(fs::read(&manifest).unwrap(), original);
}

#[test]
fn an_export_continues_after_an_upgrade() {
    continues_exactly_once("bbb5521-stopped");
    continues_exactly_once("f3b5dd26-stopped");
    continues_exactly_once("23414e22-stopped");
}

#[test]
fn an_export_continues_after_a_crash_and_an_upgrade() {
    continues_exactly_once("bbb5521-killed");
    continues_exactly_once("f3b5dd26-killed");
    continues_exactly_once("23414e22-killed");
}

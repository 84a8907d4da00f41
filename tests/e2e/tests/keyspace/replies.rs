//! A reply with entries is whole, or an error.

use quipu_tests::scratch;

use super::{Wire, front::start};

#[test]
fn reply_of_many_pages_has_all_entries() {
    const ENTRIES: usize = 600;
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    let add = format!("XADD s * job {}", "x".repeat(15_000));
    let ids = Vec::from_iter((0..ENTRIES).map(|_| wire.call(&add))).join(" ");
    wire.call("XGROUP CREATE s g 0; XGROUP CREATE t g 0 MKSTREAM");
    let many = format!("XREAD STREAMS {}{}", "s ".repeat(300), "0 ".repeat(300));
    wire.expect_part(many.trim_end(), "-OOM the entries are too large");
    for (read, count) in [
        ("XRANGE s - +", ENTRIES),
        ("XREVRANGE s + -", ENTRIES),
        ("XREAD STREAMS s 0", ENTRIES),
        ("XREAD COUNT 590 STREAMS t s 0 0", 590),
        ("XREADGROUP GROUP g c STREAMS s t > >", ENTRIES),
        ("XREADGROUP GROUP g c STREAMS s 0", ENTRIES),
        (&format!("XCLAIM s g d 0 {ids}"), ENTRIES),
        ("XTRIM s MAXLEN 10", 0),
        ("XREADGROUP GROUP g d STREAMS s 0", 10),
    ] {
        assert_eq!(wire.call(read).matches("[job x").count(), count, "{read}");
    }
}

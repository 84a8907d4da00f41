use std::{io::Read, net::TcpStream};

use quipu_tests::{Launch, scratch};

use super::{assert_refused, words};

#[test]
fn quotas_for_requests_and_connections_are_listed_enforced_and_removed() {
    let dir = scratch().unwrap();
    let broker = Launch::dev(dir.path()).start().unwrap();
    let ok = |command: &str| broker.client_ok(&words(command), b"knot\n").unwrap();
    for (command, reason) in [
        ("quota set billing --connections 5", "--address"),
        (
            "quota set --address 192.0.2.7 --produce 1MiB",
            "--connections",
        ),
        ("quota set --address shop --connections 5", "IP address"),
        ("quota set billing --requests 0.25", "such as 25%"),
        ("quota set billing --requests 0%", "above 0"),
    ] {
        assert_refused(broker.client(&words(command), b""), reason);
    }
    ok("topic create orders");
    ok("quota set billing --produce 1MiB");
    assert!(ok("quota set billing --requests 0.01%").contains("1048576"));
    let throttled = || {
        broker
            .metric("quipu_throttled_seconds_total{traffic=\"requests\"}")
            .unwrap()
    };
    ok("produce orders --client-id other");
    assert_eq!(throttled(), 0.0);
    ok("quota set billing --requests 0.03%");
    ok("produce orders --client-id billing");
    assert!(throttled() > 0.0);

    ok("quota set --default-address --connections 5");
    let listed = ok("quota list");
    assert!(
        listed.contains("0.03%") && listed.contains("(default)"),
        "{listed}"
    );
    let mut flood: Vec<_> = (0..100)
        .map(|_| TcpStream::connect(broker.kafka()).unwrap())
        .collect();
    for stream in &mut flood {
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let _ = stream.read(&mut [0]);
    }
    assert!(broker.metric("quipu_connections_over_quota_total").unwrap() > 0.0);
    ok("quota remove --default-address");
    assert!(ok("quota remove --for-user billing").contains("has no quota"));
    assert!(ok("quota remove billing").contains("removed"));
    assert_eq!(ok("quota list --json"), "[]\n");
}

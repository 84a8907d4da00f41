use std::process::Command;

use quipu_proto::v1::{FetchRequest, log_client::LogClient};
use quipu_tests::{Cluster, Launch, free_address, quipu, run, scratch};

use super::{assert_refused, ok, until, with, words};

fn address() -> String {
    free_address().unwrap().to_string()
}

#[test]
fn responses_contain_only_the_addresses_of_their_listener() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    let inside: Vec<_> = cluster.addresses().values().cloned().collect();
    let outside = [address(), address(), address()];
    for (node, (inside, outside)) in (1..).zip(inside.iter().zip(&outside)) {
        let listeners = format!("--grpc-listen INSIDE://{inside},outside://{outside}");
        cluster.spawn_with(node, |it| with(it, &listeners)).unwrap();
    }
    (1..=3).for_each(|node| cluster.wait_ready(node).unwrap());
    ok(&cluster, "topic create orders");
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 2,1,3",
    );
    until(&cluster, "topic describe orders", |it| {
        it["partition_states"][0]["leader"]["id"] == 2
    });

    for (own, other) in [(&inside[..], &outside[..]), (&outside, &inside)] {
        let through = |command: &str, input| {
            let command = format!("{command} --broker {}", own[0]);
            cluster.client_ok(&words(&command), input).unwrap()
        };
        let nodes = through("cluster nodes", b"");
        assert!(
            own.iter().all(|it| nodes.contains(it)) && !other.iter().any(|it| nodes.contains(it)),
            "{nodes}"
        );
        through("produce orders", b"knot\n");
        assert_eq!(
            through("consume orders --group readers --format raw", b""),
            "knot\n"
        );

        let status = tokio::runtime::Runtime::new().unwrap().block_on(async {
            let endpoint = tonic::transport::Endpoint::new(format!("http://{}", own[0])).unwrap();
            let request = FetchRequest {
                topic: "orders".into(),
                ..FetchRequest::default()
            };
            LogClient::new(endpoint.connect().await.unwrap())
                .fetch(request)
                .await
                .unwrap_err()
        });
        let details = String::from_utf8_lossy(status.details());
        assert!(
            details.contains(&own[1]) && !details.contains(&other[1]),
            "{details}"
        );
    }
}

#[test]
fn each_listener_accepts_only_its_own_kind_of_credentials() {
    let dir = scratch().unwrap();
    let (data, other) = (dir.path().join("data"), dir.path().join("other"));
    let client = |command: String| run(Command::new(quipu()).args(words(&command)), b"");
    // The listener WEB has a certificate of another CA.
    for (verb, hosts) in [("init", ""), ("node", "localhost")] {
        let output = client(format!("cert {verb} {} {hosts}", other.display())).unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    let web_certs = other.join("nodes/localhost");
    for kind in ["crt", "key"] {
        std::fs::rename(
            web_certs.join(format!("node.{kind}")),
            web_certs.join(format!("tls.{kind}")),
        )
        .unwrap();
    }
    let [nodes, mutual, web, open] = [(); 4].map(|()| address());
    let settings = format!(
        "--secure --grpc-listen NODES://{nodes},SSL://{mutual},WEB://{web},OPEN://{open} --listener-security WEB:SASL_SSL,OPEN:PLAINTEXT --listener-certs WEB:{}",
        web_certs.display()
    );
    let launch = with(Launch::dev(&data), &settings).trust(&data.join("certs/ca.crt"));
    let _broker = launch.start().unwrap();
    let password = data.join("certs/admin.password");
    let certificate = format!("--certs-dir {}", data.join("certs/users/admin").display());
    let trusting = |certs: &std::path::Path| format!("--tls-ca {}", certs.join("ca.crt").display());
    let create = |topic: &str, broker: &str, login: &str| {
        client(format!("topic create {topic} --broker {broker} {login}"))
    };
    let as_admin = |certs| {
        format!(
            "{} --user admin --password-file {}",
            trusting(certs),
            password.display()
        )
    };
    let own = data.join("certs");

    assert!(create("a", &mutual, &certificate).unwrap().status.success());
    assert_refused(
        create("b", &mutual, &as_admin(&own)),
        "only client certificates",
    );
    assert!(
        create("b", &web, &as_admin(&other))
            .unwrap()
            .status
            .success()
    );
    assert_refused(
        create("c", &web, &trusting(&other)),
        "requires a password or a token",
    );
    assert_refused(create("c", &web, ""), "TLS");
    assert_refused(create("c", &open, ""), "ANONYMOUS");
    let allow = client(format!(
        "acl allow ANONYMOUS --create --topic c --broker {nodes} {certificate}"
    ))
    .unwrap();
    assert!(allow.status.success(), "{allow:?}");
    assert!(create("c", &open, "").unwrap().status.success());
}

#[test]
fn wrong_listeners_are_refused_before_anything_is_written() {
    let dir = scratch().unwrap();
    let data = dir.path().join("data");
    let two = "--kafka-listen A://127.0.0.1:1,B://127.0.0.1:2";
    for (settings, reason) in [
        (
            "--kafka-listen A://127.0.0.1:1,a://127.0.0.1:2".to_owned(),
            "A is given twice",
        ),
        (
            "--kafka-listen 127.0.0.1:1,127.0.0.1:2".to_owned(),
            "NAME://HOST:PORT",
        ),
        (
            "--kafka-listen A://127.0.0.1:1,B://:2".to_owned(),
            "anyone on the network",
        ),
        (
            "--kafka-listen SSL://127.0.0.1:1".to_owned(),
            "needs certificates",
        ),
        (
            format!("{two} --kafka-advertise host:1"),
            "NAME://HOST:PORT",
        ),
        (
            format!("{two} --kafka-advertise C://host:1"),
            "no listener has the name C",
        ),
        (
            format!("{two} --kafka-advertise A://host:1,B://host:1"),
            "its own address",
        ),
        (
            format!("{two} --kafka-advertise A://0.0.0.0:1"),
            "clients cannot connect",
        ),
        (format!("{two} --listener-security A:TLS"), "not a protocol"),
        (
            format!("{two} --listener-security B:SASL_SSL"),
            "needs certificates",
        ),
    ] {
        let mut dev = Command::new(quipu());
        assert_refused(
            run(
                dev.arg("dev")
                    .arg("--data-dir")
                    .arg(&data)
                    .args(words(&settings)),
                b"",
            ),
            reason,
        );
    }
    assert!(!data.exists());
}

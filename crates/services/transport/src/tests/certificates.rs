//! The checks and the replacement of certificates.

use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

#[test]
fn unusable_files_are_refused_with_the_reason() {
    let ca = Ca::new();
    let refused = |reason, spoil: &dyn Fn(&mut Setup)| {
        let mut setup = Setup::new(&ca);
        spoil(&mut setup);
        assert_mentions(setup.load().err().unwrap().to_string(), reason);
    };
    refused("node.key: the key does not match", &|it| {
        it.write("node.key", ca.user().key.expose_secret())
    });
    refused("expired at", &|it| it.clock.advance(400 * DAY));
    refused("not valid before", &|it| {
        it.clock = Arc::new(ManualClock::new(TimestampMs::new(0)))
    });
    refused("advertised host ::1", &|it| {
        it.settings.hosts.push("[::1]".to_owned())
    });
    refused("no CA in", &|it| it.write("ca.crt", Ca::new().pem()));
    refused("CN=ada is not a node", &|it| it.install(&ca.user()));
    refused("chmod 600", &|it| {
        fs::set_permissions(&it.settings.tls.key, Permissions::from_mode(0o644)).unwrap()
    });
    refused("ca.crt: the file is damaged", &|it| it.write("ca.crt", ""));
    refused("crl.pem", &|it| {
        it.write("crl.pem", &ca.pem().replace("CERTIFICATE", "X509 CRL"))
    });
}

#[tokio::test]
async fn failed_reload_keeps_the_previous_certificate() {
    let ca = Ca::new();
    let (node, next) = (Node::new(&ca), ca.node(HOST, 700));
    let expiry = || node.metric("tls_certificate_expiry_timestamp_seconds");
    let before = expiry();
    node.replace("node.crt", &next.certificate);
    assert_mentions(node.security.warnings(), "does not match");
    assert_eq!(
        (node.metric("tls_reload_failures_total"), expiry()),
        (1, before)
    );
    let (mut established, old) = node.connect(&ca.client(Some(&ca.user()))).await.unwrap();

    node.replace("node.key", next.key.expose_secret());
    assert!(node.security.warnings().is_empty() && expiry() > before);
    let (_, new) = node.connect(&ca.client(None)).await.unwrap();
    assert_ne!(
        old.get_ref().1.peer_certificates(),
        new.get_ref().1.peer_certificates()
    );
    established.write_u8(1).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn files_are_reloaded_periodically_and_on_request() {
    let node = Node::new(&Ca::new());
    tokio::spawn(Arc::clone(&node.security).maintain());
    node.setup.write("node.crt", "");
    tokio::time::sleep(Duration::from_secs(31)).await;
    assert_eq!(node.metric("tls_reload_failures_total"), 1);
    node.security.request_reload();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(node.metric("tls_reload_failures_total"), 2);
}

#[test]
fn expiry_warning_starts_after_the_usual_renewal() {
    let ca = Ca::new();
    // In the last case, the CA expires first.
    for (lifetime, quiet, warned) in [(365, 334, 336), (90, 61, 68), (5000, 3600, 3640)] {
        let setup = Setup::new(&ca);
        setup.install(&ca.node(HOST, lifetime));
        let node = setup.load().unwrap();
        node.setup.clock.advance(quiet * DAY);
        assert!(node.security.warnings().is_empty());
        node.setup.clock.advance((warned - quiet) * DAY);
        assert_mentions(node.security.warnings(), "expires at");
    }
}

#[tokio::test]
async fn connection_ends_when_its_certificate_becomes_invalid() {
    for reason in ["expired", "Revoked", "UnknownIssuer"] {
        let (ca, other) = (Ca::new(), Ca::new());
        let (node, user) = (Node::new(&ca), other.user());
        tokio::spawn(Arc::clone(&node.security).maintain());
        node.replace("ca.crt", &[ca.pem(), other.pem()].concat());
        let client = ca.client(Some(&user));
        let (mut near, mut far) = node.connect(&client).await.unwrap();
        let (mut unaffected, _far) = node
            .connect(&ca.client(Some(&ca.node(HOST, 9))))
            .await
            .unwrap();
        // The client would receive its tickets for resumption here.
        near.write_u8(1).await.unwrap();
        far.read_u8().await.unwrap();
        let reading = tokio::spawn(async move { (near.read_u8().await, near.write_u8(1).await) });
        tokio::task::yield_now().await;
        match reason {
            "expired" => node.setup.clock.advance(2 * DAY),
            "Revoked" => node.replace("crl.pem", &other.crl(&user)),
            _ => node.replace("ca.crt", ca.pem()),
        }
        let (read, written) = soon(reading).await.unwrap();
        assert_mentions(read, reason);
        assert_mentions(written, reason);
        assert_mentions(node.connect(&client).await.unwrap_err().to_string(), reason);
        unaffected.write_u8(1).await.unwrap();
    }
}

#[tokio::test]
async fn revocation_during_a_handshake_takes_effect() {
    let ca = Ca::new();
    let (node, user) = (Node::new(&ca), ca.user());
    // In TLS 1.3, the client finishes before the server has seen its certificate.
    let revoke = |_: &_| node.replace("crl.pem", &ca.crl(&user));
    let (near, _far) = node
        .accept(Alpn::None, |address| {
            ca.client(Some(&user)).connect(address).inspect(revoke)
        })
        .await;
    assert_mentions(near.unwrap_err(), "Revoked");
}

#[tokio::test]
async fn revocation_survives_an_older_list_and_a_missing_file() {
    let ca = Ca::new();
    let (node, user, older) = (Node::new(&ca), ca.user(), ca.crl(&ca.user()));
    let newer = ca.0.revoke(&user.certificate, &older, now()).unwrap();
    node.replace("crl.pem", &(older + &newer));
    fs::remove_file(node.setup.dir.path().join("crl.pem")).unwrap();
    node.security.certificates.reload();
    assert_mentions(node.security.warnings(), "crl.pem");
    assert_mentions(
        node.connect(&ca.client(Some(&user))).await.unwrap_err(),
        "Revoked",
    );
}

#[tokio::test]
async fn new_revocation_list_applies_although_another_file_is_invalid() {
    for name in ["node.crt", "node.key", "ca.crt"] {
        let ca = Ca::new();
        let (node, user) = (Node::new(&ca), ca.user());
        node.setup.write(name, "");
        node.replace("crl.pem", &ca.crl(&user));
        // The list of the next CA must not replace that of the one in use.
        let next = Ca::new();
        node.replace("crl.pem", &next.crl(&next.user()));
        assert_mentions(node.security.warnings(), name);
        let refused = node.connect(&ca.client(Some(&user))).await;
        assert_mentions(refused.unwrap_err(), "Revoked");
        node.connect(&ca.client(Some(&ca.user()))).await.unwrap();
    }
}

#[tokio::test]
async fn list_that_revokes_the_node_applies_and_is_reported_until_the_renewal() {
    let ca = Ca::new();
    let (setup, own, user) = (Setup::new(&ca), ca.node(HOST, 365), ca.user());
    setup.install(&own);
    let node = setup.load().unwrap();
    let list = ca.0.revoke(&own.certificate, &ca.crl(&user), now());
    node.replace("crl.pem", &list.unwrap());
    node.security.certificates.reload();
    assert_mentions(node.security.warnings(), "is revoked");
    let refused = node.connect(&ca.client(Some(&user))).await;
    assert_mentions(refused.unwrap_err(), "Revoked");
    node.setup.install(&ca.node(HOST, 365));
    node.security.certificates.reload();
    assert!(node.security.warnings().is_empty());
}

#[tokio::test]
async fn renewed_certificate_applies_although_the_revocation_list_is_invalid() {
    let ca = Ca::new();
    for list in [String::new(), ca.pem().replace("CERTIFICATE", "X509 CRL")] {
        let (node, user) = (Node::new(&ca), ca.user());
        let expiry = || node.metric("tls_certificate_expiry_timestamp_seconds");
        let before = expiry();
        node.replace("crl.pem", &ca.crl(&user));
        node.setup.install(&ca.node(HOST, 700));
        node.replace("crl.pem", &list);
        assert!(expiry() > before);
        assert_mentions(node.security.warnings(), "crl.pem");
        let refused = node.connect(&ca.client(Some(&user))).await;
        assert_mentions(refused.unwrap_err(), "Revoked");
    }
}

fn ca_with_fixed_name() -> Ca {
    let (mut params, key) = (
        rcgen::CertificateParams::default(),
        rcgen::KeyPair::generate().unwrap(),
    );
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap().pem();
    Ca(CertificateAuthority::from_pem(&certificate, &key.serialize_pem()).unwrap())
}

#[tokio::test]
async fn old_revocation_list_does_not_break_a_ca_rotation() {
    for create in [Ca::new, ca_with_fixed_name] {
        let (old, new) = (create(), create());
        let (node, revoked) = (Node::new(&old), old.user());
        node.replace("crl.pem", &old.crl(&revoked));
        node.replace("ca.crt", &[new.pem(), old.pem()].concat());
        for user in [old.user(), new.user()] {
            node.connect(&old.client(Some(&user))).await.unwrap();
        }
        assert_mentions(
            node.connect(&old.client(Some(&revoked))).await.unwrap_err(),
            "Revoked",
        );
        node.setup.install(&new.node(HOST, 365));
        node.replace("ca.crt", new.pem());
        node.connect(&new.client(Some(&new.user()))).await.unwrap();
    }
}

//! Authentication, its renewal, and the requests for passwords.

use std::time::Duration;

use aws_lc_rs::{
    digest, hmac, pbkdf2,
    signature::{Ed25519KeyPair, KeyPair},
};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use quipu_auth::TokenRules;
use quipu_broker::{KeySource, OidcConfig, SecurityConfig, TlsMode};
use quipu_model::acl::{Operation::Read, ResourceType::Topic};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::Instant,
};

use super::{
    ADMIN_PASSWORD, NO_ERRORS, add, build, codes, in_hours,
    requests::{Target, produce},
    with_secure_node, with_secure_port, with_security,
};
use crate::{
    KafkaConfig,
    tests::{Client, batch, connect, fetch_at, with_node},
    wire::messages::{
        alter_user_scram_credentials_request::{
            AlterUserScramCredentialsRequest as AlterUsers, Deletion, Upsertion,
        },
        api_versions_request::ApiVersionsRequest,
        describe_user_scram_credentials_request::DescribeUserScramCredentialsRequest as DescribeUsers,
        sasl_authenticate_request::SaslAuthenticateRequest,
        sasl_authenticate_response::SaslAuthenticateResponse,
        sasl_handshake_request::SaslHandshakeRequest,
    },
};

const SCRAM: &str = "SCRAM-SHA-256";

fn handshake(mechanism: &str) -> SaslHandshakeRequest {
    SaslHandshakeRequest {
        mechanism: mechanism.into(),
    }
}

fn message(text: &str) -> SaslAuthenticateRequest {
    SaslAuthenticateRequest {
        auth_bytes: text.to_owned().into(),
    }
}

fn salted(password: &str, salt: &[u8]) -> Vec<u8> {
    let (mut salted, iterations) = (vec![0; 32], 4096.try_into().unwrap());
    let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
    pbkdf2::derive(
        algorithm,
        iterations,
        salt,
        password.as_bytes(),
        &mut salted,
    );
    salted
}

fn set_password(user: &str, password: &str) -> AlterUsers {
    let upsertion = Upsertion {
        name: user.into(),
        mechanism: 1,
        iterations: 4096,
        salt: "salt".into(),
        salted_password: salted(password, b"salt").into(),
    };
    build(|r: &mut AlterUsers| r.upsertions.push(upsertion))
}

fn delete_password(user: &str) -> AlterUsers {
    let deletion = Deletion {
        name: user.into(),
        mechanism: 1,
    };
    build(|r: &mut AlterUsers| r.deletions.push(deletion))
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    async fn start(&mut self, mechanism: &str, first: &str) -> SaslAuthenticateResponse {
        let response = self.ask(&handshake(mechanism)).await;
        assert_eq!(response.error_code, 0);
        assert!(response.mechanisms.contains(&mechanism.into()));
        self.ask(&message(first)).await
    }

    async fn plain(&mut self, user: &str, password: &str) -> SaslAuthenticateResponse {
        self.start("PLAIN", &format!("\0{user}\0{password}")).await
    }

    async fn scram(&mut self, user: &str, password: &str) -> SaslAuthenticateResponse {
        let sign = |key: &[u8], text: &str| {
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
        };
        let first = format!("n={user},r=nonce");
        let challenge = self.start(SCRAM, &format!("n,,{first}")).await.auth_bytes;
        let challenge = str::from_utf8(&challenge).unwrap();
        let parts: Vec<_> = challenge.split(',').collect();
        let salt = BASE64_STANDARD.decode(&parts[1][2..]).unwrap();
        let key = sign(&salted(password, &salt), "Client Key");
        let stored = digest::digest(&digest::SHA256, key.as_ref());
        let last = format!("c=biws,{}", parts[0]);
        let signature = sign(stored.as_ref(), &format!("{first},{challenge},{last}"));
        let pairs = key.as_ref().iter().zip(signature.as_ref());
        let proof = BASE64_STANDARD.encode(pairs.map(|(a, b)| a ^ b).collect::<Vec<_>>());
        self.ask(&message(&format!("{last},p={proof}"))).await
    }

    async fn is_admin(&mut self) -> bool {
        self.ask(&DescribeUsers::default()).await.error_code == 0
    }

    async fn closes_at_next_request(&mut self) -> bool {
        self.post(&fetch_at(0, 0), 12).await;
        self.is_closed().await
    }
}

#[test]
fn sasl_takes_precedence_over_the_certificate() {
    with_secure_node(async |node| {
        node.admin()
            .await
            .ask_until_ok(&set_password("ada", "pw"))
            .await;
        for certificate in [None, Some("admin"), Some("ada")] {
            for (user, password) in [("ada", "pw"), ("admin", ADMIN_PASSWORD)] {
                let mut client = node.connect(certificate).await;
                client.ask_until_ok(&ApiVersionsRequest::default()).await;
                let done = client.scram(user, password).await;
                assert_eq!((done.error_code, done.session_lifetime_ms), (0, 0));
                assert_eq!(client.is_admin().await, user == "admin");
            }
        }
        let mut client = node.admin().await;
        client.start(SCRAM, "n,,n=ada,r=nonce").await;
        assert!(client.closes_at_next_request().await);
    });
}

#[test]
fn all_wrong_credentials_get_the_same_response() {
    with_secure_node(async |node| {
        let expected = node.connect(None).await.start("PLAIN", "malformed").await;
        assert_eq!(expected.error_code, 58);
        for user in ["admin", "unknown"] {
            let (mut first, mut second) = (node.connect(None).await, node.admin().await);
            assert_eq!(first.plain(user, "wrong").await, expected);
            assert_eq!(second.scram(user, "wrong").await, expected);
            assert!(first.is_closed().await && second.is_closed().await);
        }
    });
}

#[test]
fn a_login_beyond_the_connection_limit_is_told_the_reason() {
    let port = KafkaConfig {
        max_connections: 2,
        ..KafkaConfig::default()
    };
    with_secure_port(
        port,
        |_| {},
        async |node| {
            let mut first = node.admin().await;
            assert!(first.is_admin().await);
            let mut second = node.connect(None).await;
            let refused = second.plain("admin", ADMIN_PASSWORD).await;
            assert_eq!(refused.error_code, 89);
            assert!(refused.error_message.unwrap().contains("--max-connections"));
            assert!(second.is_closed().await);
        },
    );
}

#[test]
fn throttled_clients_get_no_fatal_error() {
    with_secure_node(async |node| {
        let mut clients = Vec::new();
        for _ in 0..40 {
            let mut client = node.connect(None).await;
            client.ask(&handshake("PLAIN")).await;
            client.post(&message("\0admin\0wrong"), 2).await;
            clients.push(client);
        }
        for mut client in clients {
            if client.is_closed().await {
                return;
            }
        }
        panic!("every guess got a response");
    });
}

#[test]
fn protocol_errors_are_reported_before_the_connection_closes() {
    with_secure_node(async |node| {
        let mut client = node.connect(None).await;
        let response = client.ask(&handshake("OAUTHBEARER")).await;
        assert_eq!((response.error_code, response.mechanisms.len()), (33, 3));
        assert!(client.is_closed().await);

        let mut client = node.connect(None).await;
        assert_eq!(client.ask(&message("")).await.error_code, 34);
        assert!(client.is_closed().await);

        let (mut started, mut certified) = (node.connect(None).await, node.admin().await);
        started.ask(&handshake("PLAIN")).await;
        assert!(certified.is_admin().await);
        for mut client in [started, certified] {
            assert_eq!(client.ask(&handshake("PLAIN")).await.error_code, 34);
            assert!(client.is_closed().await);
        }
    });
}

#[test]
fn requests_are_limited_until_authentication() {
    with_secure_node(async |node| {
        let mut client = node.connect(None).await;
        for _ in 0..16 {
            client.ask(&ApiVersionsRequest::default()).await;
        }
        // The broker may already have closed the connection when the client writes.
        let api_versions = |length: u32| {
            [
                &length.to_be_bytes()[..],
                &[0, 18],
                &vec![0; length as usize - 2],
            ]
            .concat()
        };
        for (mut client, length) in [(client, 10), (node.connect(None).await, 65_537)] {
            let _ = client.stream.write_all(&api_versions(length)).await;
            let _ = client.stream.flush().await;
            assert!(client.is_closed().await);
        }

        // The first request of a client with a certificate has the normal limit.
        let target = Target::create(&mut node.admin().await).await;
        let (mut client, mut large) = (node.admin().await, produce(&target));
        let records = batch(&"x".repeat(900_000));
        large.topic_data[0].partition_data[0].records = Some(records.clone());
        assert_eq!(codes(&client.ask(&large).await), NO_ERRORS);
        let fetched = client.ask_in(&fetch_at(0, 60_000), 12).await.responses;
        assert!(fetched[0].partitions[0].records.as_ref().unwrap()[16..] == records[16..]);
    });
}

#[test]
fn first_handshake_version_uses_messages_without_headers() {
    with_secure_node(async |node| {
        for password in [ADMIN_PASSWORD, "wrong"] {
            let mut client = node.connect(None).await;
            assert_eq!(client.ask_in(&handshake("PLAIN"), 0).await.error_code, 0);
            let text = format!("\0admin\0{password}");
            client.stream.write_u32(text.len() as u32).await.unwrap();
            client.stream.write_all(text.as_bytes()).await.unwrap();
            match client.stream.read_u32().await {
                Ok(length) => {
                    assert!(length == 0 && password != "wrong" && client.is_admin().await)
                }
                Err(_) => assert_eq!(password, "wrong"),
            }
        }
    });
}

#[test]
fn plaintext_connections_can_only_use_scram() {
    let optional = |config: &mut SecurityConfig| config.tls.mode = TlsMode::Optional;
    with_security(optional, async |node| {
        assert!(connect(node.address).await.closes_at_next_request().await);
        let mut client = connect(node.address).await;
        assert_eq!(client.ask(&handshake("PLAIN")).await.error_code, 33);
        let mut client = connect(node.address).await;
        client.scram("admin", ADMIN_PASSWORD).await;
        assert!(client.is_admin().await);
    });
}

#[test]
fn insecure_node_has_no_sasl_and_no_users() {
    with_node(KafkaConfig::default(), async |address| {
        let mut client = connect(address).await;
        assert_eq!(codes(&client.ask(&DescribeUsers::default()).await), [54]);
        assert_eq!(codes(&client.ask(&set_password("ada", "pw")).await), [54]);
        assert_eq!(codes(&client.ask(&handshake("PLAIN")).await), [34]);
    });
}

#[test]
fn rejected_token_gets_a_challenge_before_the_error() {
    let encode = |bytes: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(bytes);
    let (key, file) = (
        Ed25519KeyPair::generate().unwrap(),
        tempfile::NamedTempFile::new().unwrap(),
    );
    let x = encode(key.public_key().as_ref());
    let keys = format!(r#"{{"keys":[{{"kty":"OKP","crv":"Ed25519","x":"{x}"}}]}}"#);
    std::fs::write(&file, keys).unwrap();
    let bearer = |audience: &str| {
        let expires = in_hours(1).get() / 1000;
        let claims = format!(r#"{{"iss":"idp","aud":"{audience}","sub":"ada","exp":{expires}}}"#);
        let signed = [br#"{"alg":"EdDSA"}"#, claims.as_bytes()]
            .map(encode)
            .join(".");
        let signature = encode(key.sign(signed.as_bytes()).as_ref());
        format!("n,,\x01auth=Bearer {signed}.{signature}\x01\x01")
    };
    let oidc = OidcConfig {
        rules: TokenRules {
            issuer: "idp".into(),
            audience: "quipu".into(),
            user_claim: "sub".into(),
        },
        keys: KeySource::File(file.path().into()),
    };
    let with_oidc = |config: &mut SecurityConfig| config.oidc = Some(oidc);
    with_security(with_oidc, async |node| {
        let mut client = node.connect(None).await;
        let done = client.start("OAUTHBEARER", &bearer("quipu")).await;
        assert!((3_000_000..4_000_000).contains(&done.session_lifetime_ms));
        assert!(!client.is_admin().await);
        for mut client in [client, node.connect(None).await] {
            let challenge = client.start("OAUTHBEARER", &bearer("other")).await;
            assert_eq!(challenge.error_code, 0);
            assert_eq!(challenge.auth_bytes, r#"{"status":"invalid_token"}"#);
            assert_eq!(client.ask(&message("\x01")).await.error_code, 58);
            assert!(client.is_closed().await);
        }
        let mut client = node.connect(None).await;
        client.start("OAUTHBEARER", &bearer("other")).await;
        assert!(client.closes_at_next_request().await);
    });
}

#[test]
fn expired_session_can_only_be_renewed() {
    let lifetime = Duration::from_secs(5);
    let limited = |config: &mut SecurityConfig| config.max_session = Some(lifetime);
    with_security(limited, async |node| {
        Target::create(&mut node.admin().await).await;
        let (mut idle, mut polling) = (node.connect(None).await, node.connect(None).await);
        for client in [&mut idle, &mut polling] {
            let done = client.plain("admin", ADMIN_PASSWORD).await;
            assert!((1..=5000).contains(&done.session_lifetime_ms));
        }
        // Both sessions expire during this poll.
        let fetched = polling.ask_in(&fetch_at(0, 5100), 12).await;
        assert_eq!(codes(&fetched), NO_ERRORS);
        assert!(idle.closes_at_next_request().await);
        assert_eq!(polling.plain("admin", ADMIN_PASSWORD).await.error_code, 0);
        assert!(polling.is_admin().await);
    });
}

#[test]
fn renewal_keeps_user_and_mechanism_and_is_paced() {
    with_secure_node(async |node| {
        node.admin()
            .await
            .ask_until_ok(&set_password("ada", "pw"))
            .await;
        let (mut client, started) = (node.connect(None).await, Instant::now());
        for _ in 0..3 {
            assert_eq!(client.plain("ada", "pw").await.error_code, 0);
        }
        assert!(started.elapsed() >= Duration::from_secs(1));
        assert_eq!(client.plain("admin", ADMIN_PASSWORD).await.error_code, 58);
        assert!(client.is_closed().await);

        let mut client = node.connect(None).await;
        assert_eq!(client.scram("ada", "pw").await.error_code, 0);
        assert_eq!(client.plain("ada", "pw").await.error_code, 58);
    });
}

#[test]
fn deleted_password_ends_sessions_and_long_polls() {
    with_secure_node(async |node| {
        let mut admin = node.admin().await;
        let target = Target::create(&mut admin).await;
        admin.ask_until_ok(&set_password("ada", "pw")).await;
        let (mut idle, mut polling) = (
            node.user("ada", &[(Read, Topic)]).await,
            node.connect(None).await,
        );
        for client in [&mut idle, &mut polling] {
            client.plain("ada", "pw").await;
            assert_eq!(codes(&client.ask_in(&fetch_at(0, 0), 12).await), NO_ERRORS);
        }
        polling.post(&fetch_at(0, 200_000), 12).await;
        admin.ask_until_ok(&delete_password("ada")).await;
        assert!(idle.closes_at_next_request().await);
        admin.produce(1, -1, target.topic, batch("secret")).await;
        admin.receive().await;
        // The poll gets an empty response, or none if it started after the deletion.
        let mut received = Vec::new();
        let _ = polling.stream.shutdown().await;
        let _ = polling.stream.read_to_end(&mut received).await;
        assert!(!String::from_utf8_lossy(&received).contains("secret"));
    });
}

#[test]
fn credentials_are_validated_and_described() {
    with_secure_node(async |node| {
        let mut admin = node.connect(None).await;
        admin.scram("admin", ADMIN_PASSWORD).await;
        let with = |change: fn(&mut AlterUsers)| {
            let mut request = set_password("zoe", "pw");
            change(&mut request);
            request
        };
        for (request, code) in [
            (delete_password("zoe"), 91),
            (set_password("", "pw"), 93),
            (with(|r| r.upsertions[0].iterations = 4095), 93),
            (with(|r| r.upsertions[0].mechanism = 2), 93),
            (with(|r| r.upsertions[0].mechanism = 0), 33),
            (with(|r| r.deletions = delete_password("zoe").deletions), 92),
        ] {
            assert_eq!(codes(&admin.ask(&request).await), [code]);
        }
        // A client that changes its own password still gets the response.
        let both = with(|r| r.upsertions.extend(set_password("admin", "new").upsertions));
        assert_eq!(codes(&admin.ask(&both).await), NO_ERRORS);
        assert!(admin.closes_at_next_request().await);

        let (mut admin, mut request) = (node.admin().await, DescribeUsers::default());
        assert_eq!(admin.ask(&request).await.results.len(), 2);
        for name in ["admin", "admin", "bob", "zoe"] {
            add(request.users.get_or_insert_default()).name = name.into();
        }
        let described = admin.ask(&request).await;
        assert_eq!(codes(&described), [92, 91]);
        let credential = &described.results[2].credentials[0];
        assert_eq!((credential.mechanism, credential.iterations), (1, 4096));
    });
}

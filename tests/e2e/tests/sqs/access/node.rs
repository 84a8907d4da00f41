//! A secure node. It also accepts plaintext, so that the tests need no TLS client.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use quipu_auth::{CertifiedClient, ExposeSecret, Origin, authority::CertificateAuthority};
use quipu_broker::{
    Enforcement, SecurityConfig, TlsConfig, TlsMode,
    api::{BrokerApi, Session, UserChange},
};
use quipu_model::{
    TimestampMs,
    acl::{Acl, Operation, PatternType, Permission, Principal, ResourceType},
};
use quipu_sqs::SqsConfig;
use quipu_testing::TestNode;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::sqs::{Endpoint, target};

/// The secret access key of the users `admin`, `ada` and `bob`.
const SECRET: &str = "a secret access key";

pub(super) struct Node {
    pub(super) endpoint: Endpoint,
    pub(super) admin: Session,
    pub(super) api: BrokerApi,
}

fn certificates(directory: &Path) -> TlsConfig {
    let now = TimestampMs::new(0).plus(UNIX_EPOCH.elapsed().unwrap());
    let ca = CertificateAuthority::generate(now).unwrap();
    let validity = now..now.plus(Duration::from_secs(3600));
    let node = ca.issue_node(&["127.0.0.1".to_owned()], validity).unwrap();
    for (name, text) in [
        ("ca.crt", ca.pem().certificate.as_str()),
        ("node.crt", &node.certificate),
        ("node.key", node.key.expose_secret()),
    ] {
        fs::write(directory.join(name), text).unwrap();
        fs::set_permissions(directory.join(name), fs::Permissions::from_mode(0o600)).unwrap();
    }
    TlsConfig {
        mode: TlsMode::Optional,
        ..TlsConfig::from_dir(directory)
    }
}

pub(super) async fn with_node(enforcement: Enforcement, test: impl AsyncFnOnce(Node)) {
    let root = tempfile::tempdir().unwrap();
    let anywhere = "127.0.0.1:0".parse().unwrap();
    let listener = quipu_broker::api::Port::bind(anywhere).unwrap();
    let endpoint = Endpoint(listener.address());
    let security = SecurityConfig {
        enforcement,
        ..SecurityConfig::new(certificates(root.path()))
    };
    let starting = TestNode::start(|config| config.security = Some(security));
    let mut broker = starting.await.unwrap();
    let (mut admin, mut handle) = (None, None);
    broker.attach(|api| {
        let certificate = Some(CertifiedClient {
            principal: Principal::admin(),
            is_node: false,
        });
        let origin = Origin {
            certificate,
            ..Origin::plaintext(anywhere.ip())
        };
        admin = Some(api.session(api.authenticator(origin).without_credentials().unwrap(), ""));
        handle = Some(api.clone());
        quipu_sqs::serve(listener, api, SqsConfig::default())
    });
    let node = Node {
        endpoint,
        admin: admin.unwrap(),
        api: handle.unwrap(),
    };
    for user in ["admin", "ada", "bob"] {
        node.set_key(user, SECRET).await;
    }
    test(node).await;
    broker.shutdown().await.unwrap();
}

impl Node {
    pub(super) async fn set_key(&self, user: &str, key: &str) {
        let change = UserChange {
            name: user.to_owned(),
            access_key: Some(key.into()),
            ..UserChange::default()
        };
        self.admin.access().alter_user(change).await.unwrap();
    }

    /// Replaces the rights of a user on a queue.
    pub(super) async fn allow(
        &self,
        user: &str,
        queue: &str,
        rights: &[(ResourceType, Operation)],
    ) {
        let principal = Principal::user(user).unwrap();
        self.admin
            .access()
            .delete_acls(|acl| acl.principal == principal && acl.name == queue)
            .await
            .unwrap();
        let acls = rights.iter().map(|&(resource_type, operation)| Acl {
            principal: principal.clone(),
            host: None,
            resource_type,
            pattern_type: PatternType::Literal,
            name: queue.to_owned(),
            operation,
            permission: Permission::Allow,
        });
        self.admin
            .access()
            .create_acls(&acls.collect::<Vec<_>>())
            .await
            .unwrap();
    }

    /// Returns the headers of a signed request.
    pub(super) fn sign(&self, user: &str, action: &str, body: &str) -> String {
        let time = self.admin.now().to_rfc3339().unwrap()[..19].replace(['-', ':'], "") + "Z";
        let (scope, names) = (
            format!("{}/r/sqs/aws4_request", &time[..8]),
            "host;x-amz-target",
        );
        let hash = |text: &str| HEXLOWER.encode(&Sha256::digest(text));
        let headers = format!("host:h\nx-amz-target:AmazonSQS.{action}\n");
        let request = hash(&format!("POST\n/\n\n{headers}\n{names}\n{}", hash(body)));
        let text = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{request}");
        let mut key = format!("AWS4{SECRET}").into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            let mac = Hmac::<Sha256>::new_from_slice(&key).unwrap();
            key = mac.chain_update(part).finalize().into_bytes().to_vec();
        }
        let fields = format!(
            "Credential={user}/{scope},SignedHeaders={names},Signature={}",
            HEXLOWER.encode(&key)
        );
        format!("X-Amz-Date: {time}\r\nAuthorization: AWS4-HMAC-SHA256 {fields}\r\n")
            + &target(action)
    }

    /// Returns the result of an action, or the code of its error.
    pub(super) async fn call(
        &self,
        user: &str,
        action: &str,
        params: &Value,
    ) -> Result<Value, String> {
        let body = params.to_string();
        let response = self
            .endpoint
            .post(&self.sign(user, action, &body), &body)
            .await;
        let value: Value =
            serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        match value["__type"].as_str() {
            Some(code) => Err(code.replace("com.amazonaws.sqs#", "")),
            None => Ok(value),
        }
    }

    /// Creates a queue that is the dead-letter queue of another one.
    pub(super) async fn create_source(&self, name: &str, batches_of_ten: usize) {
        self.create_queue(name, batches_of_ten).await;
        let policy = json!({"deadLetterTargetArn": super::arn(name), "maxReceiveCount": 1});
        let attributes = json!({"RedrivePolicy": policy.to_string()});
        let params = json!({"QueueName": format!("before-{name}"), "Attributes": attributes});
        self.call("admin", "CreateQueue", &params).await.unwrap();
    }

    pub(super) async fn create_queue(&self, name: &str, batches_of_ten: usize) {
        let entries: Value = (0..10)
            .map(|id| json!({"Id": id.to_string(), "MessageBody": "m"}))
            .collect();
        let params = json!({"QueueName": name, "QueueUrl": name, "Entries": entries});
        self.call("admin", "CreateQueue", &params).await.unwrap();
        for _ in 0..batches_of_ten {
            self.call("admin", "SendMessageBatch", &params)
                .await
                .unwrap();
        }
    }
}

//! The tokens of Amazon MSK's access control with IAM.
//!
//! A token is a URL with a signature of version 4, in Base64. The broker takes it with OAUTHBEARER.

use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use data_encoding::HEXLOWER;
use quipu_auth::SecretString;
use quipu_broker::mirror::{AwsCredential, AwsIdentity, MirrorSource};
use quipu_model::TimestampMs;

use super::{
    errors::{Result, refused},
    oauth::escaped,
};

pub(super) const MECHANISM: &str = "AWS_MSK_IAM";
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const LIFETIME_SECONDS: u32 = 900;

#[derive(Debug)]
pub(super) struct MskSigner {
    region: String,
    identity: Box<AwsIdentity>,
}

impl MskSigner {
    pub(super) fn new(source: &MirrorSource, region: &str) -> Result<Self> {
        let in_address = || source.addresses.iter().find_map(|it| region_in(it));
        let is_name = |it: &&str| {
            it.bytes()
                .all(|it| it.is_ascii_alphanumeric() || it == b'-')
        };
        let region = Some(region).filter(|it| !it.is_empty()).or_else(in_address);
        let region = region.filter(is_name).ok_or_else(|| {
            refused("a login with IAM needs the region of the source: add --source-region, such as eu-west-1")
        })?;
        let secret = source.secrets.as_ref().map_or("", |it| &it.password);
        let key = (!source.user.is_empty()).then_some((&*source.user, secret));
        Ok(Self {
            region: region.to_owned(),
            identity: Box::new(AwsIdentity::new(key, region)),
        })
    }

    pub(super) async fn token(&self) -> Result<SecretString> {
        let credential = self.identity.credential().await.map_err(|cause| {
            refused(format!(
                "the node has no credentials of AWS ({cause}): give it a role, or give an access key with --source-user"
            ))
        })?;
        let now = TimestampMs::new(0).plus(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default());
        let url = signed_url(&credential, &self.region, now) + "&User-Agent=quipu";
        Ok(BASE64_URL_SAFE_NO_PAD.encode(url).into())
    }
}

/// The brokers of MSK have names such as `b-1.shop.x.c2.kafka.eu-west-1.amazonaws.com`.
fn region_in(address: &str) -> Option<&str> {
    Some(address.split_once(".amazonaws.com")?.0.rsplit_once('.')?.1)
}

fn signed_url(credential: &AwsCredential, region: &str, now: TimestampMs) -> String {
    let time = now.to_rfc3339().unwrap_or_default().replace(['-', ':'], "");
    let (date, time) = (format!("{time:.8}"), format!("{time:.15}Z"));
    let host = format!("kafka.{region}.amazonaws.com");
    let scope = format!("{date}/{region}/kafka-cluster/aws4_request");
    let session = credential.token.as_deref().map(escaped);
    // The signature needs the parameters in the order of their names.
    let query = format!(
        "Action=kafka-cluster%3AConnect&X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={}&X-Amz-Date={time}&X-Amz-Expires={LIFETIME_SECONDS}{}&X-Amz-SignedHeaders=host",
        escaped(&format!("{}/{scope}", credential.key_id)),
        session
            .map(|it| format!("&X-Amz-Security-Token={it}"))
            .unwrap_or_default(),
    );
    let hash =
        |text: &str| HEXLOWER.encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref());
    let request = format!("GET\n/\n{query}\nhost:{host}\n\nhost\n{}", hash(""));
    let signed = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hash(&request));
    let sign = |key: Vec<u8>, text: &str| {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
    };
    let secret = format!("AWS4{}", credential.secret_key).into_bytes();
    let signature = HEXLOWER.encode(&scope.split('/').chain([&*signed]).fold(secret, sign));
    format!("https://{host}/?{query}&X-Amz-Signature={signature}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Amazon's `aws-msk-iam-sasl-signer-python` gives these signatures for the same input.
    #[test]
    fn the_signature_is_that_of_amazons_signer() {
        let now = TimestampMs::parse_rfc3339("2027-01-04T12:34:56.789Z").unwrap();
        for (token, expected) in [
            (
                None,
                "35caf4be6ab5f00a56517ab45155f7f9f4ecb57bac91fb47520b30eca9ef1e7a",
            ),
            (
                Some("a/b+c= d"),
                "68e8625629c89611b942b90e5b75ae07d4d5be1392946eb6e034a92b135e2b1b",
            ),
        ] {
            let credential = AwsCredential {
                key_id: "AKIDEXAMPLE".to_owned(),
                secret_key: "se/cr+et".to_owned(),
                token: token.map(str::to_owned),
            };
            let url = signed_url(&credential, "eu-west-1", now);
            assert_eq!(
                url.split_once("&X-Amz-Signature=").unwrap().1,
                expected,
                "{url}"
            );
        }
    }

    #[test]
    fn an_address_of_msk_names_its_region() {
        let serverless = "boot-a.c1.kafka-serverless.us-east-2.amazonaws.com:9098";
        assert_eq!(region_in(serverless), Some("us-east-2"));
        assert_eq!(region_in("kafka-1:9098"), None);
    }
}

//! The SASL login at the source.

use std::time::Duration;

use bytes::Bytes;
use quipu_auth::{ExposeSecret, Mechanism, ScramHash, ScramLogin, SecretString};
use quipu_broker::mirror::{MirrorAccess, MirrorSource, SourceError};
use tokio::{task::spawn_blocking, time::Instant};
use uuid::Uuid;

use super::{
    connection::Connection,
    errors::{Result, check, refused, unavailable},
    msk::{self, MskSigner},
    oauth::TokenClient,
};
use crate::{
    error::ErrorCode,
    wire::{
        Text,
        messages::{
            sasl_authenticate_request::SaslAuthenticateRequest,
            sasl_handshake_request::SaslHandshakeRequest,
        },
    },
};

/// An error proposes the last one that a port offers.
const MECHANISMS: [Mechanism; 4] = [
    Mechanism::OAuthBearer,
    Mechanism::Plain,
    Mechanism::Scram(ScramHash::Sha256),
    Mechanism::Scram(ScramHash::Sha512),
];
/// Separates the parts of a message of OAUTHBEARER (RFC 7628).
const SEPARATOR: char = '\u{1}';

#[derive(Debug)]
pub(super) struct Login {
    mechanism: Mechanism,
    user: String,
    proof: Proof,
}

#[derive(Debug)]
enum Proof {
    Password(SecretString),
    /// Has the extensions as they are sent.
    Token(Box<TokenClient>, String),
    Signature(MskSigner),
}

impl Login {
    /// Returns `None` for a source without SASL.
    pub(super) fn new(source: &MirrorSource, access: &MirrorAccess) -> Result<Option<Self>> {
        let password = source.secrets.as_ref().map_or("", |it| &it.password);
        let (name, user) = (source.mechanism.to_ascii_uppercase(), source.user.clone());
        if name.is_empty() && user.is_empty() && password.is_empty() {
            return Ok(None);
        }
        let (mechanism, proof) = match MECHANISMS.into_iter().find(|it| it.name() == name) {
            None if name == msk::MECHANISM => {
                let signer = MskSigner::new(source, &access.aws_region)?;
                (Mechanism::OAuthBearer, Proof::Signature(signer))
            }
            None => {
                return Err(refused(
                    "the mechanism of the source is not supported: use PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER or AWS_MSK_IAM",
                ));
            }
            Some(_) if user.is_empty() || password.is_empty() => {
                return Err(refused("a login at the source needs a user and a password"));
            }
            Some(Mechanism::OAuthBearer) => {
                let client = Box::new(TokenClient::new(access, &user, password)?);
                (
                    Mechanism::OAuthBearer,
                    Proof::Token(client, extensions(access)?),
                )
            }
            Some(mechanism) => (mechanism, Proof::Password(password.into())),
        };
        Ok(Some(Self {
            mechanism,
            user,
            proof,
        }))
    }

    /// A signature can have the node's own identity, and MSK has no port without TLS.
    pub(super) fn needs_tls(&self) -> bool {
        matches!(self.proof, Proof::Signature(_))
    }

    pub(super) async fn perform(&self, connection: &mut Connection) -> Result<()> {
        let name = self.mechanism.name();
        let mechanism = name.into();
        let response = connection.call(&SaslHandshakeRequest { mechanism }).await?;
        if response.error_code != ErrorCode::None.code() {
            let advice = advice(&response.mechanisms);
            let advice = advice
                .as_deref()
                .unwrap_or("leave out --source-user, or use another port");
            return Err(refused(format!(
                "{} does not offer {name}: {advice}",
                connection.address
            )));
        }
        match (&self.proof, self.mechanism) {
            (Proof::Password(password), Mechanism::Scram(hash)) => {
                self.scram(connection, hash, password.clone()).await
            }
            (Proof::Password(password), _) => {
                let message = format!("\0{}\0{}", self.user, password.expose_secret());
                self.send(connection, message).await.map(drop)
            }
            (Proof::Token(client, extensions), _) => {
                let presented = self
                    .present(connection, &client.token().await?, extensions)
                    .await;
                if presented.is_err() {
                    client.forget_token().await;
                }
                presented
            }
            (Proof::Signature(signer), _) => {
                self.present(connection, &signer.token().await?, "").await
            }
        }
    }

    async fn present(
        &self,
        connection: &mut Connection,
        token: &SecretString,
        extensions: &str,
    ) -> Result<()> {
        let token = token.expose_secret();
        let message =
            format!("n,,{SEPARATOR}auth=Bearer {token}{SEPARATOR}{extensions}{SEPARATOR}");
        // A broker refuses a token with a challenge, and not with an error code.
        match self.send(connection, message).await?.is_empty() {
            true => Ok(()),
            false => Err(self.refusal(&connection.address)),
        }
    }

    fn refusal(&self, address: &str) -> SourceError {
        let (user, name) = (&self.user, self.mechanism.name());
        refused(match self.proof {
            Proof::Password(_) => format!(
                "{address} refuses the login of {user:?} with {name}: check the user, the password and the mechanism"
            ),
            Proof::Token(..) => format!(
                "{address} refuses the token of {user:?}: check the scope and the extensions, and the issuer and the audience that the broker expects"
            ),
            Proof::Signature(_) => format!(
                "{address} refuses the login with IAM: check the region and the credentials, and that they allow kafka-cluster:Connect"
            ),
        })
    }

    async fn scram(
        &self,
        connection: &mut Connection,
        hash: ScramHash,
        password: SecretString,
    ) -> Result<()> {
        let login = ScramLogin::new(hash, &self.user, Uuid::new_v4().simple().to_string());
        let challenge = self.send(connection, login.request()).await?;
        let address = connection.address.clone();
        let impostor = |error| refused(format!("{address} has failed its part of SCRAM: {error}"));
        let proven = spawn_blocking(move || login.prove(&challenge, &password)).await;
        let proven = proven.map_err(|_| unavailable("the node is stopping"))?;
        let (proof, signature) = proven.map_err(impostor)?;
        let reply = self.send(connection, proof).await?;
        signature.verify(&reply).map_err(impostor)
    }

    async fn send(&self, connection: &mut Connection, message: String) -> Result<Bytes> {
        let (sent_at, auth_bytes) = (Instant::now(), message.into());
        let response = connection
            .call(&SaslAuthenticateRequest { auth_bytes })
            .await?;
        if response.error_code == ErrorCode::SaslAuthenticationFailed.code() {
            return Err(self.refusal(&connection.address));
        }
        check(response.error_code, "access", &"the login")?;
        let lifetime_ms = u64::try_from(response.session_lifetime_ms).ok();
        connection.renew_at = lifetime_ms
            .filter(|ms| *ms > 0)
            .and_then(|ms| sent_at.checked_add(Duration::from_millis(ms / 2)));
        Ok(response.auth_bytes)
    }
}

fn extensions(access: &MirrorAccess) -> Result<String> {
    let each = access.extensions.iter().map(|(name, value)| {
        let is_name = !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphabetic());
        match is_name && name != "auth" && value.bytes().all(|it| (b' '..=b'~').contains(&it)) {
            true => Ok(format!("{name}={value}{SEPARATOR}")),
            false => Err(refused(
                "an extension of the login is invalid: use a name of letters, and a value in ASCII",
            )),
        }
    });
    each.collect()
}

/// Asks a port that has closed a connection without a login what it wants.
pub(super) async fn advice_for_port(connection: &mut Connection) -> String {
    let response = connection.call(&SaslHandshakeRequest::default()).await;
    let advice = response.ok().and_then(|it| advice(&it.mechanisms));
    advice.unwrap_or_else(|| "if the port needs a login, add --source-user".to_owned())
}

/// Returns `None` for a port without SASL.
fn advice(offered: &[Text]) -> Option<String> {
    let is_offered = |name: &&str| offered.iter().any(|it| **it == **name);
    let supported = MECHANISMS
        .map(Mechanism::name)
        .into_iter()
        .rfind(is_offered);
    Some(match supported {
        _ if is_offered(&msk::MECHANISM) => {
            format!(
                "the port wants IAM, so use --source-mechanism {}",
                msk::MECHANISM
            )
        }
        Some(name) if name == Mechanism::OAuthBearer.name() => format!(
            "the port wants a token, so use --source-mechanism {name} with --source-token-url and --source-user"
        ),
        Some(name) => {
            format!("add --source-user if it is missing, and use --source-mechanism {name}")
        }
        None => format!(
            "the port offers only {:.20}, which a mirror does not support, so use another port or MirrorMaker",
            offered.first()?.escape_debug().to_string()
        ),
    })
}

//! Lets any node repeat the login with which a move task was started.
//!
//! The task stores a signature by the user's secret access key. It thus needs no secret of its own,
//! and ends with that key.

use std::{fmt, net::IpAddr};

use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use quipu_broker::api::{BrokerApi, ExposeSecret, Origin, SecretString, Session};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use crate::error::Result;

/// How the sender of a request has logged in.
#[derive(Clone)]
pub(crate) struct Login {
    pub(crate) address: IpAddr,
    pub(crate) key_id: String,
    /// `None` unless the request was verified with the key of a user.
    pub(crate) secret: Option<SecretString>,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login")
            .field("key_id", &self.key_id)
            .finish_non_exhaustive()
    }
}

/// A login that is valid for one purpose.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Mandate {
    address: IpAddr,
    key_id: String,
    signature: Option<String>,
}

fn mac(secret: &SecretString, address: IpAddr, purpose: &str) -> Option<Hmac<Sha256>> {
    let mac = Hmac::<Sha256>::new_from_slice(secret.expose_secret().as_bytes()).ok()?;
    Some(mac.chain_update(format!("quipu mandate\n{address}\n{purpose}")))
}

impl Login {
    pub(crate) fn mandate(&self, purpose: &str) -> Mandate {
        let mac = self
            .secret
            .as_ref()
            .and_then(|it| mac(it, self.address, purpose));
        Mandate {
            address: self.address,
            key_id: self.key_id.clone(),
            signature: mac.map(|it| HEXLOWER.encode(&it.finalize().into_bytes())),
        }
    }
}

impl Mandate {
    /// Returns the login without its secret.
    pub(crate) fn login(&self) -> Login {
        Login {
            address: self.address,
            key_id: self.key_id.clone(),
            secret: None,
        }
    }

    /// Opens a session of the user. Without a signature, it is that of a client without
    /// credentials.
    pub(crate) async fn session(&self, api: &BrokerApi, purpose: &str) -> Result<Session> {
        let authenticator = api.authenticator(Origin::plaintext(self.address));
        let caller = match self.signature.as_ref().filter(|_| api.is_secure()) {
            None => authenticator.without_credentials()?,
            Some(signature) => {
                let given = HEXLOWER.decode(signature.as_bytes()).unwrap_or_default();
                let is_signed_with = |secret: &SecretString| {
                    let expected = mac(secret, self.address, purpose);
                    expected.is_some_and(|it| it.verify_slice(&given).is_ok())
                };
                authenticator
                    .with_signature(&self.key_id, is_signed_with)
                    .await?
            }
        };
        Ok(api.session(caller, &self.key_id))
    }
}

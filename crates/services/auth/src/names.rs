//! The names of users in credentials.

use quipu_model::acl::Principal;

use crate::error::AuthenticationError::{self, InvalidName, Malformed};

/// Returns the principal of a user that can authenticate.
///
/// # Errors
/// Returns an error if the name is invalid, `*` or `ANONYMOUS`.
pub fn user_principal(name: &str) -> Result<Principal, AuthenticationError> {
    let reserved = [Principal::all_users(), Principal::anonymous()];
    Principal::user(name)
        .ok()
        .filter(|user| !reserved.contains(user))
        .ok_or(InvalidName)
}

/// Decodes a `saslname` of RFC 5801, in which `=2C` is a comma and `=3D` an equals sign.
pub(crate) fn unescape(name: &str) -> Result<String, AuthenticationError> {
    let mut escapes = name.split('=').skip(1);
    if !escapes.all(|rest| rest.starts_with("2C") || rest.starts_with("3D")) {
        return Err(Malformed);
    }
    Ok(name.replace("=2C", ",").replace("=3D", "="))
}

/// The start of the first message of SCRAM and OAUTHBEARER (RFC 5801, section 4).
pub(crate) struct Gs2Header<'a> {
    pub(crate) text: &'a str,
    /// The authorization identity.
    pub(crate) acts_as: Option<Principal>,
}

impl<'a> Gs2Header<'a> {
    /// Returns the header and the rest of a message. Channel binding is not supported.
    pub(crate) fn split(message: &'a str) -> Result<(Self, &'a str), AuthenticationError> {
        let mut parts = message.splitn(3, ',');
        let (Some("n" | "y"), Some(acts_as), Some(rest)) =
            (parts.next(), parts.next(), parts.next())
        else {
            return Err(Malformed);
        };
        let acts_as = match acts_as {
            "" | "a=" => None,
            given => Some(user_principal(&unescape(
                given.strip_prefix("a=").ok_or(Malformed)?,
            )?)?),
        };
        let text = &message[..message.len() - rest.len()];
        Ok((Self { text, acts_as }, rest))
    }
}

//! The user as which a command runs.

use quipu_auth::{PrincipalRules, authority::parse_certificates};
use quipu_model::acl::Principal;

use crate::{connect::ConnectArgs, files};

/// Returns the user of this command, as far as a client can know it. The brokers map a token to a
/// user, and can have other rules for certificates.
pub(crate) fn own_user(connect: &ConnectArgs) -> Option<Principal> {
    let identity = connect.login.tls().and_then(|tls| tls.identity);
    let name = match (connect.login.user(), identity) {
        (Some(user), _) => user.to_owned(),
        _ if connect.login.has_token() => return None,
        (None, None) => return Some(Principal::anonymous()),
        (None, Some(identity)) => {
            let chain = parse_certificates(&files::read(&identity.cert).ok()?).ok()?;
            PrincipalRules::default().user_name(&chain.first()?.subject)?
        }
    };
    Principal::user(&name).ok()
}

//! `HELLO`, `AUTH` and `QUIT`, which need no session.

use std::sync::Arc;

use quipu_broker::{Reason, api::Caller};

use crate::{
    arguments::Arguments,
    client::{Client, User},
    error::{Error, Reply, shown},
    table::Command,
    wire::{Protocol, Request, Value},
};

/// Clients select their commands by this version.
pub(super) const REDIS_VERSION: &str = "7.0.0";
const MAX_NAME_BYTES: usize = 255;

pub(crate) async fn perform(client: &mut Client, Command { spec, request }: &Command) -> Reply {
    match (spec.name, request.count()) {
        ("hello", _) => return hello(client, request).await,
        ("quit", _) => client.is_leaving = true,
        (_, 2) => client.log_in(b"default", request.word(1)).await?,
        (_, 3) => client.log_in(request.word(1), request.word(2)).await?,
        _ => return Err(Error::syntax()),
    }
    Ok(Value::OK)
}

async fn hello(client: &mut Client, request: &Request) -> Reply {
    let (mut arguments, mut credentials, mut name) = (Arguments::from(request, 1), None, None);
    let protocol = match arguments.left() {
        0 => client.protocol,
        _ => match arguments.integer_or("Protocol version is not an integer or out of range")? {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(Error("NOPROTO unsupported protocol version".into())),
        },
    };
    while let Some((keyword, left)) = arguments.option() {
        match (keyword.get(), left) {
            (b"auth", 2..) => credentials = Some((arguments.word(), arguments.word())),
            (b"setname", 1..) => name = Some(arguments.word()),
            // Any other word can be a password in the wrong place.
            (known @ (b"auth" | b"setname"), _) => {
                return Err(Error::new(format!(
                    "Syntax error in HELLO option '{}'",
                    shown(known)
                )));
            }
            _ => {
                return Err(Error::new(
                    "Syntax error in HELLO option: use AUTH <username> <password> or SETNAME <name>",
                ));
            }
        }
    }
    if let Some((user, password)) = credentials {
        client.log_in(user, password).await?;
    }
    if client.user.is_none() {
        return Err(Error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol version at the same time".into(),
        ));
    }
    name.map_or(Ok(()), |it| client.set_name(it))?;
    client.protocol = protocol;
    Ok(Value::Map(vec![
        ("server", "redis".into()),
        ("version", REDIS_VERSION.into()),
        (
            "proto",
            Value::Integer(if protocol == Protocol::Resp3 { 3 } else { 2 }),
        ),
        ("id", Value::count(client.id)),
        ("mode", "standalone".into()),
        ("role", "master".into()),
        ("modules", Value::array_start(0)),
    ]))
}

impl Client {
    /// Opens a session on an insecure node, or for the holder of a certificate.
    pub(crate) fn log_in_without_credentials(&mut self) {
        if let Ok(caller) = self.authenticator.without_credentials() {
            self.open_session(caller);
        }
    }

    async fn log_in(&mut self, user: &[u8], password: &[u8]) -> Result<(), Error> {
        let plain = [&[][..], user, password].join(&0);
        let caller = self.authenticator.with_plain(&plain).await.map_err(|error| match error.reason {
            Reason::Unauthenticated if user == b"default" => {
                Error("WRONGPASS invalid username-password pair or user is disabled. Quipu needs the name of a user beside the password".into())
            }
            Reason::Unauthenticated => Error(format!("WRONGPASS invalid username-password pair or user is disabled. ({})", error.message)),
            _ => error.into(),
        })?;
        self.open_session(caller);
        Ok(())
    }

    fn open_session(&mut self, caller: Arc<Caller>) {
        let session = self.shared.api.session(caller, &self.name);
        self.user = Some(User {
            memory: session.memory(),
            session,
        });
    }

    /// The name selects the client's quota, and appears in metrics.
    pub(super) fn set_name(&mut self, name: &[u8]) -> Result<(), Error> {
        if !name.iter().all(u8::is_ascii_graphic) {
            return Err(Error::new(
                "Client names cannot contain spaces, newlines or special characters.",
            ));
        }
        if name.len() > MAX_NAME_BYTES {
            return Err(Error::new(format!(
                "the name of a client may have {MAX_NAME_BYTES} bytes: use a shorter one"
            )));
        }
        self.name = String::from_utf8_lossy(name).into_owned();
        self.user
            .iter()
            .for_each(|it| it.session.set_client_id(&self.name));
        Ok(())
    }
}

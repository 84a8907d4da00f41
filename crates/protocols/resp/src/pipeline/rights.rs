//! Checks the rights of a command when a transaction queues it.
//!
//! A transaction with streams has several steps. A forbidden one would otherwise leave the others
//! in effect.

use quipu_broker::api::redis::{
    Acknowledge, DescribeGroup, DestroyGroup, ExpireStream, Length, ReadRange, StreamError,
    TrimStream, keyspace::Spec,
};

use crate::{
    arguments::Keyword,
    client::Context,
    commands::{add, keys, keyspace::convert},
    error::Error,
    table::{Command, Kind},
};

/// Returns only the error of a missing right. A command reports the others when it runs.
pub(super) async fn check(
    context: Context<'_>,
    database: u8,
    command: &Command,
) -> Result<(), Error> {
    match check_all(context, database, command)
        .await
        .map_err(Error::from)
    {
        Err(error) if error.0.starts_with("NOPERM") => Err(error),
        _ => Ok(()),
    }
}

async fn check_all(
    context: Context<'_>,
    database: u8,
    command: &Command,
) -> Result<(), StreamError> {
    let (calls, Command { spec, request }) = (context.calls(), command);
    let (key, second) = (request.word(1), request.word(2));
    let has = |name: &[u8]| request.words(1).any(|it| it.eq_ignore_ascii_case(name));
    let on_keys = || match convert(database, command) {
        Ok(command) => calls.check_command(&command).map_err(StreamError::from),
        Err(_) => Ok(()),
    };
    match spec.kind {
        Kind::AnyKey(_) if database == 0 => {
            let removes = Spec::find(spec.name.as_bytes()).is_some_and(Spec::writes);
            let on_stream = |key: &[u8]| match removes {
                true => calls.check_operation::<ExpireStream>(key, &[]),
                false => calls.check_operation::<Length>(key, &[]),
            };
            let mut keys = keys::keys_of(command).into_iter();
            match keys::names_stream(context, command, true) {
                true => keys.filter(|it| calls.owns_key(it)).try_for_each(on_stream),
                // An earlier command of the transaction can create the stream.
                false => on_keys().or_else(|error| keys.try_for_each(on_stream).or(Err(error))),
            }
        }
        kind if kind.is_for_keyspace() => on_keys(),
        Kind::Add => {
            calls.check_addition(key)?;
            if add::trims(request) {
                calls.check_operation::<TrimStream>(key, &[])?;
            }
            match add::creates(request) {
                true => calls.check_creation(key).await,
                false => Ok(()),
            }
        }
        Kind::Trim | Kind::DeleteEntries => calls.check_operation::<TrimStream>(key, &[]),
        Kind::Acknowledge | Kind::Claim | Kind::AutoClaim => {
            calls.check_operation::<Acknowledge>(key, second)
        }
        Kind::Range => calls.check_operation::<ReadRange>(key, &[]),
        Kind::Length => calls.check_operation::<Length>(key, &[]),
        Kind::Pending => calls.check_operation::<DescribeGroup>(key, second),
        Kind::Read => crate::commands::read::check_rights(context, command),
        Kind::Group | Kind::Inspect => match (Keyword::of(key).get(), request.word(3)) {
            (b"help", _) => Ok(()),
            (b"stream", _) => calls.check_operation::<ReadRange>(second, &[]),
            (b"groups", _) => calls.check_operation::<Length>(second, &[]),
            (b"consumers", group) => calls.check_operation::<DescribeGroup>(second, group),
            (b"destroy", group) => calls.check_operation::<DestroyGroup>(second, group),
            (name, group) => {
                calls.check_operation::<Acknowledge>(second, group)?;
                match name == b"create" && has(b"mkstream") {
                    true => calls.check_creation(second).await,
                    false => Ok(()),
                }
            }
        },
        _ => Ok(()),
    }
}

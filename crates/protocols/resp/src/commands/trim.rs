//! `XTRIM`, and the options that `XADD` shares with it.

use quipu_broker::api::redis::{Threshold, TrimStream};

use crate::{
    arguments::{Arguments, Keyword},
    client::Context,
    error::{Error, OrMissing, Reply},
    wire::{Request, Value},
};

/// Parses options up to the first other word. Also returns whether `NOMKSTREAM` was among them.
pub(super) fn parse_options(
    arguments: &mut Arguments<'_>,
) -> Result<(Option<TrimStream>, bool), Error> {
    let (mut trim, mut limit, mut needs_stream) = (TrimStream::default(), None, false);
    while arguments.peek() != b"*" {
        let keyword = Keyword::of(arguments.peek());
        match (keyword.get(), arguments.left()) {
            (b"maxlen" | b"minid", 2..) if trim.threshold.is_some() => {
                return Err(Error::new(
                    "syntax error, MAXLEN and MINID options at the same time are not compatible",
                ));
            }
            (name @ (b"maxlen" | b"minid"), 2..) => {
                arguments.word();
                if arguments.left() > 1 && matches!(arguments.peek(), b"~" | b"=") {
                    trim.is_approximate = arguments.word() == b"~";
                }
                trim.threshold = Some(match name {
                    b"minid" => Threshold::MinId(arguments.id()?),
                    _ => Threshold::MaxLength(not_negative(arguments, "MAXLEN")?),
                });
            }
            (b"limit", 2..) => {
                arguments.word();
                limit = Some(not_negative(arguments, "LIMIT")?);
            }
            (b"nomkstream", _) => needs_stream = !arguments.word().is_empty(),
            _ => break,
        }
    }
    trim.limit = limit.unwrap_or(0);
    if trim.limit > 0 && trim.threshold.is_none() {
        return Err(Error::new(
            "syntax error, LIMIT cannot be used without specifying a trimming strategy",
        ));
    }
    if limit.is_some() && !trim.is_approximate {
        return Err(Error::new(
            "syntax error, LIMIT cannot be used without the special ~ option",
        ));
    }
    Ok((trim.threshold.map(|_| trim), needs_stream))
}

fn not_negative(arguments: &mut Arguments<'_>, name: &str) -> Result<u64, Error> {
    u64::try_from(arguments.integer()?)
        .map_err(|_| Error::new(format!("The {name} argument must be >= 0.")))
}

pub(crate) fn parse(request: &Request) -> Result<TrimStream, Error> {
    let mut arguments = Arguments::from(request, 2);
    match (parse_options(&mut arguments)?, arguments.left()) {
        ((Some(trim), false), 0) => Ok(trim),
        _ => Err(Error::syntax()),
    }
}

pub(super) async fn perform(context: Context<'_>, request: &Request) -> Reply {
    let mut trim = parse(request)?;
    let (calls, last) = context.client.seen.limit(context.calls(), request.word(1));
    trim.end = last.map(|it| it.sequence);
    let trimmed = calls.call(request.word(1), trim).await;
    trimmed.or_missing(|| Ok(0)).map(Value::count)
}

//! Finds the reads and the removals of a transaction with streams, for [`crate::seen`].

use crate::{
    client::Context,
    commands::{self, add, group::reader_of, keys},
    error::Reply,
    seen::Removal,
    table::{Command, Kind},
};

/// Returns the commands that can remove or skip entries of streams after a read.
pub(super) fn removals_after_read(commands: &[Command]) -> impl Iterator<Item = Removal<'_>> {
    let later = commands
        .iter()
        .skip_while(|it| !it.spec.kind.reads_entries());
    later.flat_map(|command| {
        let Command { spec, request } = command;
        let (first, count) = match spec.name {
            "del" | "unlink" => (1, usize::MAX),
            "xtrim" | "xdel" | "xack" => (1, 1),
            "xadd" if add::trims(request) => (1, 1),
            "expire" | "pexpire" | "expireat" | "pexpireat" if keys::may_end_at_once(command) => {
                (1, 1)
            }
            "xgroup" => (2, 1),
            _ => (1, 0),
        };
        let removes_consumer = spec.name == "xgroup"
            && request.count() == 5
            && request.word(1).eq_ignore_ascii_case(b"delconsumer");
        let keys = request.words(0).skip(first).take(count);
        keys.map(move |key| Removal {
            key,
            consumer: removes_consumer.then(|| reader_of(request, (2, Some(4)))),
        })
    })
}

/// `XPENDING`, `XINFO GROUPS` and `XINFO CONSUMERS` show only the state of groups.
pub(super) fn returns_entries(Command { spec, request }: &Command) -> bool {
    match spec.kind {
        Kind::Inspect => request.word(1).eq_ignore_ascii_case(b"stream"),
        kind => kind != Kind::Pending,
    }
}

/// Performs a read, and limits the later removals on each stream that it names.
pub(super) async fn read_before_removal(context: Context<'_>, command: &Command) -> Reply {
    let (seen, calls) = (&context.client.seen, context.calls());
    let keys = Vec::from_iter(command.request.words(1).filter(|it| seen.watches(it)));
    let returns_entries = returns_entries(command);
    let reading = async {
        for key in &keys {
            seen.list_removed_consumers(calls, key).await;
            if returns_entries {
                seen.before_read(calls, key).await?;
            }
        }
        commands::perform(context, command).await
    };
    let reply = reading.await;
    for key in &keys {
        if let Err(error) = &reply {
            seen.note_failed(key, error);
        }
        if returns_entries {
            seen.after_read(key);
        }
    }
    reply
}

//! The commands that list keys or members. A cursor is a position, so it needs no state.

use super::members;
use crate::{
    call::Call,
    event::Event,
    host::{Need, Right},
    pattern::Pattern,
    reply::{Answer, Error, Reply, format_double},
    store::{Key, Kind, Object},
};

const DEFAULT_COUNT: usize = 10;
const MAX_COUNT: usize = 1000;
const MAX_PAGE_BYTES: usize = 4 << 20;

#[derive(Default)]
struct Options {
    count: usize,
    pattern: Option<Pattern>,
    type_name: Option<String>,
}

fn compile(event: &Event<'_>, pattern: &[u8]) -> Result<Pattern, Error> {
    event.spend(4 * pattern.len())?;
    Pattern::new(pattern)
}

impl Options {
    fn parse(event: &Event<'_>, call: Call<'_>, first: usize) -> Result<Self, Error> {
        let mut options = Self {
            count: DEFAULT_COUNT,
            ..Self::default()
        };
        for index in (first..call.len()).step_by(2) {
            let value = call.word(index + 1)?;
            match call.keyword(index).as_str() {
                "match" => options.pattern = Some(compile(event, value)?),
                "type" if call.name == "scan" => options.type_name = Some(call.keyword(index + 1)),
                "count" => match call.integer(index + 1)? {
                    count @ 1.. => options.count = count.min(MAX_COUNT as i64) as usize,
                    _ => return Err(Error::syntax()),
                },
                _ => return Err(Error::syntax()),
            }
        }
        Ok(options)
    }

    fn matches(&self, event: &Event<'_>, name: &[u8]) -> Result<bool, Error> {
        event.spend(self.pattern.as_ref().map_or(1, |it| it.work(name)))?;
        Ok(self.pattern.as_ref().is_none_or(|it| it.matches(name)))
    }

    fn shows(&self, event: &Event<'_>, (key, object): (&Key, &Object)) -> Result<bool, Error> {
        Ok(self.matches(event, &key.name)?
            && object.is_live(event.now)
            && self
                .type_name
                .as_ref()
                .is_none_or(|it| it == object.type_name())
            && event
                .host
                .may(Need::Key(Right::Describe, key.database, &key.name)))
    }

    /// Takes items with their positions and sizes. Returns the next cursor and a page, which keeps
    /// the items of a position together.
    fn page<T>(&self, items: impl Iterator<Item = (u64, usize, T)>) -> (u64, Vec<T>) {
        let (mut page, mut bytes, mut last) = (Vec::new(), 0, 0);
        for (position, size, item) in items {
            if (page.len() >= self.count || bytes >= MAX_PAGE_BYTES) && position > last {
                return (position, page);
            }
            (bytes, last) = (bytes + size, position);
            page.push(item);
        }
        (0, page)
    }
}

fn parse_cursor(word: &[u8]) -> Result<u64, Error> {
    let cursor = str::from_utf8(word).ok().and_then(|it| it.parse().ok());
    cursor.ok_or_else(|| Error::new("invalid cursor"))
}

fn page_reply(next: u64, items: Vec<Reply>) -> Reply {
    Reply::Array(vec![
        Reply::Bulk(next.to_string().into()),
        Reply::Array(items),
    ])
}

fn keys_since<'a>(
    event: &'a Event<'_>,
    database: u8,
    position: u64,
) -> impl Iterator<Item = (&'a Key, &'a Object)> {
    let first = Key {
        database,
        position,
        ..Key::default()
    };
    event.store.database(database).objects.range(first..)
}

pub(crate) fn scan(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let (cursor, options) = (
        parse_cursor(&call.words[1])?,
        Options::parse(event, call, 2)?,
    );
    let keys = keys_since(event, call.database, cursor);
    let (next, page) = options.page(keys.map(|it| (it.0.position, it.0.name.len(), it)));
    let mut names = Vec::new();
    for entry in page {
        if options.shows(event, entry)? {
            names.push(Reply::Bulk(entry.0.to_bytes()));
        }
    }
    Ok(page_reply(next, names))
}

pub(crate) fn keys(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let options = Options {
        pattern: Some(compile(event, &call.words[1])?),
        ..Options::default()
    };
    let (mut names, mut bytes) = (Vec::new(), 0);
    for entry in keys_since(event, call.database, 0) {
        if options.shows(event, entry)? {
            bytes += entry.0.name.len() + size_of::<Reply>();
            names.push(Reply::Bulk(entry.0.to_bytes()));
        }
        if bytes > event.limits.reply_bytes() {
            return Err(Error(
                "OOM the pattern matches too many keys for one reply: use SCAN".into(),
            ));
        }
    }
    Ok(Reply::Array(names))
}

pub(crate) fn random_key(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let starts = [event.random_below(1 << 52), 0];
    for entry in starts
        .into_iter()
        .flat_map(|it| keys_since(event, call.database, it))
    {
        if Options::default().shows(event, entry)? {
            return Ok(Reply::Bulk(entry.0.to_bytes()));
        }
    }
    Ok(Reply::Null)
}

/// `HSCAN`, `SSCAN` and `ZSCAN`.
pub(crate) fn scan_members(event: &mut Event<'_>, call: Call<'_>) -> Answer {
    let cursor = parse_cursor(&call.words[2])?;
    let collection = event.collection(&call.key(1), members::kind_of(call))?;
    if collection.is_empty() {
        return Ok(page_reply(0, Vec::new()));
    }
    let options = Options::parse(event, call, 3)?;
    let sizes = collection.elements.iter().map(|it| it.payload_bytes());
    let (next, page) =
        if cursor == 0 && collection.is_small() && sizes.sum::<usize>() < MAX_PAGE_BYTES {
            (0, members::in_order(collection))
        } else {
            let rest = collection.by_name().since(cursor, &[]);
            options.page(rest.map(|it| (it.place.order, it.payload_bytes(), it)))
        };
    let mut items = Vec::new();
    for element in page {
        if options.matches(event, element.name())? {
            items.push(members::name(element));
            match collection.kind {
                Kind::Hash => items.push(members::value(element)),
                Kind::Sorted => items.push(Reply::Bulk(format_double(element.score()).into())),
                Kind::Set | Kind::List => {}
            }
        }
    }
    Ok(page_reply(next, items))
}

//! Converts between the values of Lua and those of Redis.

use bytes::Bytes;
use mlua::{Lua, LuaString, Table, Value};

use crate::budget::{Budget, Exceeded};

/// A table can contain itself.
const MAX_DEPTH: usize = 32;
const STEPS_PER_VALUE: usize = 10;
const BYTES_PER_STEP: usize = 16;

/// The reply of a command to a script, or of a script to its client.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    Status(String),
    /// The first word is the code.
    Error(String),
    Integer(i64),
    Double(f64),
    Bulk(Bytes),
    Null,
    Array(Vec<Reply>),
    Map(Vec<(Reply, Reply)>),
}

pub(crate) fn to_lua(lua: &Lua, budget: &Budget, reply: Reply) -> mlua::Result<Value> {
    budget.spend(STEPS_PER_VALUE)?;
    let tagged = |tag: &str, text: String| lua.create_table_from([(tag, text)]).map(Value::Table);
    match reply {
        Reply::Status(text) => tagged("ok", text),
        Reply::Error(text) => tagged("err", text),
        Reply::Integer(number) => Ok(Value::Number(number as f64)),
        Reply::Double(number) => to_lua(lua, budget, Reply::Bulk(digits(number))),
        Reply::Bulk(bytes) => {
            budget.spend(bytes.len() / BYTES_PER_STEP)?;
            lua.create_string(&bytes[..]).map(Value::String)
        }
        Reply::Null => Ok(Value::Boolean(false)),
        Reply::Array(items) => {
            let table = lua.create_table_with_capacity(items.len(), 0)?;
            for item in items {
                table.raw_push(to_lua(lua, budget, item)?)?;
            }
            Ok(Value::Table(table))
        }
        Reply::Map(pairs) => {
            let items = pairs.into_iter().flat_map(<[Reply; 2]>::from);
            to_lua(lua, budget, Reply::Array(items.collect()))
        }
    }
}

/// Returns the shortest text that gives `number` back. An integer has no exponent.
fn digits(number: f64) -> Bytes {
    if number.fract() == 0.0 && number.abs() < i64::MAX as f64 {
        (number as i64).to_string().into()
    } else {
        format!("{number:?}").to_lowercase().into()
    }
}

/// Copies values out of Lua. It counts their size, because a small table can name one large
/// string many times.
pub(crate) struct Export<'a> {
    budget: &'a Budget,
    bytes: usize,
}

impl<'a> Export<'a> {
    pub(crate) fn new(budget: &'a Budget) -> Self {
        Self { budget, bytes: 0 }
    }

    /// Returns `None` if a word is neither a string nor a number.
    pub(crate) fn command(
        mut self,
        words: &Table,
        count: usize,
    ) -> mlua::Result<Option<Vec<Bytes>>> {
        let word = |index: usize| {
            self.count(size_of::<Bytes>())?;
            Ok(match words.raw_get(index)? {
                Value::String(text) => Some(self.bytes(&text)?),
                Value::Integer(number) => Some(number.to_string().into()),
                Value::Number(number) => Some(digits(number)),
                _ => None,
            })
        };
        (1..=count).map(word).collect()
    }

    pub(crate) fn reply(&mut self, value: Value, depth: usize) -> mlua::Result<Reply> {
        self.count(size_of::<Reply>())?;
        Ok(match value {
            Value::Boolean(true) => Reply::Integer(1),
            Value::Integer(number) => Reply::Integer(number),
            Value::Number(number) => Reply::Integer(number as i64),
            Value::String(text) => Reply::Bulk(self.bytes(&text)?),
            Value::Table(table) if depth < MAX_DEPTH => self.table(&table, depth + 1)?,
            Value::Table(_) => Reply::Error("ERR reached lua stack limit".into()),
            _ => Reply::Null,
        })
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<Reply> {
        self.budget.spend_in_time(10 * STEPS_PER_VALUE)?;
        if let Value::String(text) = table.raw_get("err")? {
            return Ok(Reply::Error(self.line(&text)?));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return Ok(Reply::Status(self.line(&text)?));
        }
        match table.raw_get("double")? {
            Value::Number(number) => return Ok(Reply::Double(number)),
            Value::Integer(number) => return Ok(Reply::Double(number as f64)),
            _ => {}
        }
        if let Value::Table(map) = table.raw_get("map")? {
            return self.pairs(&map, depth).map(Reply::Map);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            let members = self.pairs(&set, depth)?.into_iter().map(|it| it.0);
            return Ok(Reply::Array(members.collect()));
        }
        let items = table.sequence_values().map(|it| self.reply(it?, depth));
        items.collect::<mlua::Result<_>>().map(Reply::Array)
    }

    fn pairs(&mut self, table: &Table, depth: usize) -> mlua::Result<Vec<(Reply, Reply)>> {
        let mut pairs = Vec::new();
        for pair in table.pairs() {
            let (key, value) = pair?;
            pairs.push((self.reply(key, depth)?, self.reply(value, depth)?));
        }
        Ok(pairs)
    }

    /// A line break in a status or an error would end the reply.
    fn line(&mut self, text: &LuaString) -> Result<String, Exceeded> {
        Ok(String::from_utf8_lossy(&self.bytes(text)?).replace(['\r', '\n'], " "))
    }

    fn bytes(&mut self, text: &LuaString) -> Result<Bytes, Exceeded> {
        let bytes = text.as_bytes();
        self.count(bytes.len())?;
        Ok(Bytes::copy_from_slice(&bytes))
    }

    fn count(&mut self, bytes: usize) -> Result<(), Exceeded> {
        self.bytes += bytes;
        if self.bytes > self.budget.memory {
            return Err(Exceeded::Memory);
        }
        self.budget.spend(STEPS_PER_VALUE + bytes / BYTES_PER_STEP)
    }
}

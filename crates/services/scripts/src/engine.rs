//! Creates the Lua state of a run, and gives the sandbox the functions that need Rust.
//!
//! These functions fail only at a limit, and return other errors as values. So the sandbox knows
//! which errors a script may catch.

use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::OnceLock;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState,
};

use crate::budget::Budget;
use crate::pattern::{self, Capture, Failure};
use crate::reply::{Export, Reply, to_lua};

const COMPILER_BYTES: usize = 64 << 20;
const STEPS_PER_HOOK: u32 = 100;
const STEPS_PER_COMMAND: usize = 100;

const LIBRARIES: [(&str, &str); 8] = [
    ("sandbox", include_str!("lua/sandbox.lua")),
    ("string", include_str!("lua/string.lua")),
    ("table", include_str!("lua/table.lua")),
    ("math", include_str!("lua/math.lua")),
    ("bit", include_str!("lua/bit.lua")),
    ("cjson", include_str!("lua/cjson.lua")),
    ("cmsgpack", include_str!("lua/cmsgpack.lua")),
    ("struct", include_str!("lua/struct.lua")),
];

/// Returns the name by which clients call the script with this source.
pub fn sha1_hex(source: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref())
}

/// Returns bytecode. Lua does not check bytecode, so a state loads no other than this.
pub(crate) fn compile(name: &str, source: &[u8]) -> Result<Vec<u8>, String> {
    let code = new_state(StdLib::NONE, COMPILER_BYTES).and_then(|lua| {
        let chunk = lua.load(source).set_name(format!("@{name}"));
        Ok(chunk.set_mode(ChunkMode::Text).into_function()?.dump(false))
    });
    code.map_err(|error| match error {
        mlua::Error::SyntaxError { message, .. } => message,
        other => other.to_string(),
    })
}

pub(crate) fn run(
    code: &[u8],
    budget: &Rc<Budget>,
    keys: &[Bytes],
    arguments: &[Bytes],
    call: &mut dyn FnMut(Vec<Bytes>) -> Reply,
) -> mlua::Result<Reply> {
    let libraries = StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::UTF8;
    let lua = new_state(libraries, budget.memory)?;
    let counted = Rc::clone(budget);
    let triggers = HookTriggers::new().every_nth_instruction(STEPS_PER_HOOK);
    lua.set_global_hook(triggers, move |_, _| {
        counted.spend_in_time(STEPS_PER_HOOK as usize)?;
        Ok(VmState::Continue)
    })?;

    let host = lua.create_table()?;
    let set = |name: &str, value: Value| host.raw_set(name, value);
    for (name, words) in [("keys", keys), ("arguments", arguments)] {
        let words = words.iter().cloned().map(Reply::Bulk).collect();
        set(name, to_lua(&lua, budget, Reply::Array(words))?)?;
    }
    set("code", Value::String(lua.create_string(code)?))?;
    set("null", Value::NULL)?;
    set(
        "seed",
        Value::Integer(RandomState::new().hash_one(()).cast_signed()),
    )?;

    let result = lua.scope(|scope| {
        let command = |lua: &Lua, (words, count): (Table, usize)| {
            budget.spend_in_time(STEPS_PER_COMMAND)?;
            let refusal = |reason: &str| Reply::Error(format!("ERR {reason}"));
            let reply = match Export::new(budget).command(&words, count)? {
                Some(words) if !words.is_empty() => call(words),
                Some(_) => refusal("Please specify at least one argument for this redis lib call"),
                None => refusal("Lua redis lib command arguments must be strings or integers"),
            };
            to_lua(lua, budget, reply)
        };
        let spend = |_: &Lua, steps: f64| Ok(budget.spend_in_time(steps as usize)?);
        let sha1 = |_: &Lua, text: LuaString| {
            budget.spend(text.as_bytes().len() / 4)?;
            Ok(sha1_hex(&text.as_bytes()))
        };
        let load = |lua: &Lua, name: LuaString| library(lua, &name.as_bytes());
        let functions = [
            ("command", scope.create_function_mut(command)?),
            ("spend", scope.create_function(spend)?),
            ("sha1", scope.create_function(sha1)?),
            ("library", scope.create_function(load)?),
            (
                "find",
                scope.create_function(|lua, search| find(lua, budget, search))?,
            ),
        ];
        for (name, function) in functions {
            set(name, Value::Function(function))?;
        }
        library(&lua, b"sandbox")?.call(&host)
    })?;
    Export::new(budget).reply(result, 0)
}

fn new_state(libraries: StdLib, memory: usize) -> mlua::Result<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::default())?;
    lua.set_memory_limit(memory)?;
    Ok(lua)
}

/// Loads one of `LIBRARIES`. The process compiles it at its first use.
fn library(lua: &Lua, name: &[u8]) -> mlua::Result<Function> {
    static CODE: [OnceLock<Result<Vec<u8>, String>>; LIBRARIES.len()] =
        [const { OnceLock::new() }; _];
    let found = LIBRARIES
        .iter()
        .zip(&CODE)
        .find(|(it, _)| it.0.as_bytes() == name);
    let ((name, source), code) = found.ok_or_else(|| mlua::Error::runtime("no such library"))?;
    let code = code.get_or_init(|| compile(name, source.as_bytes()));
    let code = code.as_deref().map_err(mlua::Error::runtime)?;
    lua.load(code).set_mode(ChunkMode::Binary).into_function()
}

/// Answers like `string.find`, or with `false` and the fault of the pattern.
fn find(
    lua: &Lua,
    budget: &Budget,
    (text, pattern, skipped, is_plain): (LuaString, LuaString, usize, bool),
) -> mlua::Result<MultiValue> {
    let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
    let string = |bytes: &[u8]| lua.create_string(bytes).map(Value::String);
    let number = |position: usize| Value::Number(position as f64);
    let search = if is_plain {
        pattern::find_plain
    } else {
        pattern::find
    };
    let values = match search(&text, &pattern, skipped, budget) {
        Ok(Some(found)) => {
            let mut values = vec![number(found.start + 1), number(found.end)];
            for capture in found.captures {
                values.push(match capture {
                    Capture::Text(start, end) => string(&text[start..end])?,
                    Capture::Position(at) | Capture::Open(at) => number(at + 1),
                });
            }
            values
        }
        Ok(None) => vec![Value::Nil],
        Err(Failure::Malformed(reason)) => vec![Value::Boolean(false), string(reason.as_bytes())?],
        Err(Failure::Exceeded(limit)) => return Err(limit.into()),
    };
    Ok(MultiValue::from_vec(values))
}

use std::time::Duration;

use bytes::Bytes;

use crate::budget::{Budget, MAX_STEPS};
use crate::{Allowance, Exceeded, Reply, Script};

fn bulk(text: &str) -> Reply {
    Reply::Bulk(text.to_owned().into())
}

/// `FAIL` fails, `NULL` finds nothing, and other commands return their words.
fn answer(words: Vec<Bytes>) -> Reply {
    match &words[0][..] {
        b"FAIL" => Reply::Error("WRONGTYPE no".into()),
        b"NULL" => Reply::Null,
        _ => Reply::Array(words.into_iter().map(Reply::Bulk).collect()),
    }
}

fn allowance(steps: usize, timeout: Duration) -> Allowance {
    let memory = 64 << 20;
    let budget = Some(Budget::new(steps, timeout, memory).into());
    Allowance { budget, memory }
}

fn run_within(steps: usize, timeout: Duration, source: &str) -> Result<Reply, Exceeded> {
    let script = Script::compile(source.as_bytes()).unwrap();
    script.run(
        &mut allowance(steps, timeout),
        &["key".into()],
        &["7".into()],
        &mut answer,
    )
}

fn run(source: &str) -> Result<Reply, Exceeded> {
    run_within(200_000, Duration::MAX, source)
}

fn error_of(source: &str) -> String {
    match run(source) {
        Ok(Reply::Error(text)) => text,
        other => panic!("{source} gave {other:?}"),
    }
}

#[test]
fn scripts_give_the_results_that_redis_gives() {
    let cases = include_str!("../../../../tests/redis/lua_cases.txt");
    for line in cases.lines().filter(|it| !it.starts_with('#')) {
        let (source, expected) = line.split_once(" => ").unwrap();
        assert_eq!(run(source), Ok(bulk(expected)), "{source}");
    }
}

#[test]
fn commands_get_numbers_with_all_their_digits() {
    let words = ["key", "3.5", "14", "9007199254740992", "0.1", "-inf"];
    assert_eq!(
        run("return redis.call(KEYS[1], ARGV[1] / 2, ARGV[1] * 2, 2 ^ 53, 0.1, -math.huge)"),
        Ok(Reply::Array(words.map(bulk).into()))
    );
}

#[test]
fn results_become_replies() {
    let source = "return {3.9, true, redis.call('NULL'), {ok = 'a\\nb'}, redis.pcall('FAIL'), \
                  {double = 2}, {map = {a = 'b'}}, nil, 'after the end'}";
    let expected = vec![
        Reply::Integer(3),
        Reply::Integer(1),
        Reply::Null,
        Reply::Status("a b".into()),
        Reply::Error("WRONGTYPE no".into()),
        Reply::Double(2.0),
        Reply::Map(vec![(bulk("a"), bulk("b"))]),
    ];
    assert_eq!(run(source), Ok(Reply::Array(expected)));
}

#[test]
fn errors_keep_their_code_and_name_their_line() {
    assert_eq!(error_of("redis.call('FAIL') return 1"), "WRONGTYPE no");
    assert_eq!(error_of("#!lua\n\nerror('x')"), "ERR user_script:3: x");
    assert!(error_of("return 'a' .. nil").starts_with("ERR user_script:1: attempt to concatenate"));
    assert!(error_of("redis.call('GET', nil)").contains("must be strings or integers"));
    assert!(error_of("redis.call()").contains("at least one argument"));
    assert!(error_of("x = 1").contains("readonly table"));
}

#[test]
fn a_script_reaches_no_files_and_loads_no_code() {
    for name in
        "io os package require debug load loadstring loadfile dofile print coroutine sandbox"
            .split(' ')
    {
        assert!(
            error_of(&format!("return {name}")).contains("nonexistent global"),
            "{name}"
        );
    }
    assert_eq!(
        run("return string.dump or ('').dump or getmetatable('') or getmetatable(_G)"),
        Ok(Reply::Null)
    );
    let bytecode = crate::engine::compile("test", b"return 1").unwrap();
    assert!(
        Script::compile(&bytecode)
            .unwrap_err()
            .contains("binary chunk")
    );
}

#[test]
fn a_script_leaves_nothing_for_the_next() {
    for _ in 0..2 {
        assert_eq!(
            run("redis.n = (redis.n or 0) + 1 return redis.n"),
            Ok(Reply::Integer(1))
        );
    }
}

#[test]
fn invalid_sources_are_refused() {
    let (deep, long) = ("(".repeat(10_000), " ".repeat(1 << 20));
    for source in [
        "return '\\",
        "return [=[",
        "return 1e+",
        "#!js\n",
        "#!lua flags=x\n",
        &deep,
        &long,
    ] {
        assert!(
            Script::compile(source.as_bytes())
                .unwrap_err()
                .starts_with("ERR ")
        );
    }
    assert!(
        Script::compile(b"#!lua flags=allow-oom,no-writes\n")
            .unwrap()
            .is_read_only()
    );
}

#[test]
fn endless_work_ends_at_the_limit_of_steps() {
    for source in [
        "spin()",
        "while true do pcall(spin) end",
        "xpcall(spin, spin)",
        "xpcall(error, spin)",
        "local function f() while true do pcall(f) end end f()",
        "while true do redis.pcall('NULL') end",
        "pcall(string.find, ('a'):rep(99), ('a*'):rep(30) .. 'b')",
        "string.gsub(('a'):rep(99), ('.-'):rep(30) .. 'b', '')",
        "string.find(('a'):rep(1e5), ('a'):rep(5e4) .. 'b', 1, true)",
        "string.match(('('):rep(1e5), '%b()')",
        "string.rep('a', 1e15)",
        "table.insert({}, -1e15, 1)",
        "table.sort({1, 2}, spin)",
        "local t = {} t[1], t[2] = t, t return t",
        "local t = {} for i = 1, 60 do t = {t, t} end cjson.encode(t)",
    ] {
        let result = run(&format!(
            "local function spin() while true do end end {source}"
        ));
        assert_eq!(result, Err(Exceeded::Steps), "{source}");
    }
}

#[test]
fn finalizers_and_empty_repetitions_do_not_run() {
    let source = "setmetatable({}, {__gc = function() while true do end end}) \
                  return string.rep('', 1e18)";
    assert_eq!(run(source), Ok(bulk("")));
}

#[test]
fn the_clock_ends_a_script_that_has_steps_left() {
    let result = run_within(usize::MAX, Duration::from_millis(10), "while true do end");
    assert_eq!(result, Err(Exceeded::Time));
}

#[test]
fn large_values_end_at_the_limit_of_memory() {
    for source in [
        "while true do s = s .. s end",
        "pcall(string.rep, s, 100)",
        "pcall(table.concat, t)",
        "pcall(redis.call, unpack(t))",
        "return t",
    ] {
        let start = "local s, t = ('a'):rep(1e3):rep(1e4), {} for i = 1, 99 do t[i] = s end";
        let result = run_within(MAX_STEPS, Duration::MAX, &format!("{start} {source}"));
        assert_eq!(result.err(), Some(Exceeded::Memory), "{source}");
    }
}

#[test]
fn scripts_of_a_transaction_share_their_steps() {
    let script = Script::compile(b"for i = 1, 60000 do end").unwrap();
    let mut allowance = allowance(100_000, Duration::MAX);
    for expected in [Ok(Reply::Null), Err(Exceeded::Steps)] {
        assert_eq!(script.run(&mut allowance, &[], &[], &mut answer), expected);
    }
}

#[test]
#[expect(
    clippy::disallowed_methods,
    reason = "the thread must not run while time passes"
)]
fn pause_does_not_count_against_the_time() {
    let script = Script::compile(b"redis.call('a') redis.call('b') return 1").unwrap();
    let limit = Duration::from_millis(200);
    let mut pause = |words| {
        std::thread::sleep(limit);
        answer(words)
    };
    let result = script.run(&mut allowance(200_000, limit), &[], &[], &mut pause);
    assert_eq!(result, Ok(Reply::Integer(1)));
}

#[test]
fn long_concatenation_and_remainder_by_a_length_work() {
    let parts = Vec::from_iter((0..190).map(|it| format!("{it} / 1")));
    let expected = String::from_iter((0..190).map(|it| it.to_string()));
    let joined = run(&format!("return {}", parts.join(" .. ")));
    assert_eq!(joined, Ok(Reply::Bulk(expected.into())));
    let remainder = run("return type(#ARGV % #{}) .. 7 % #'abcd'");
    assert_eq!(remainder, Ok(Reply::Bulk("number3".into())));
}

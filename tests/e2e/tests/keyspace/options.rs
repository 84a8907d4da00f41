//! Each option of a supported command is applied, refused, or a hint that changes no result.

use quipu_tests::scratch;

use super::{Wire, front::start};

/// Each row starts with these keys. `@1` to `@3` stand for the ids of the stream.
const KEYS: &str = "SET t v; SET e v EX 900; RPUSH l a b a; SADD s a b; HSET h a 1; \
                    ZADD z 1 a 2 b 3 c; ZADD y 5 a; ZADD n 0 a 0 b 0 c";
const STREAM: [&str; 3] = ["XADD x * n 1", "XADD x * n 2", "XADD x * n 3"];
const GROUP: &str = "XGROUP CREATE x g 0; XREADGROUP GROUP g c COUNT 2 STREAMS x >";

/// The commands, and the end of their replies, which would differ without the option.
const APPLIED_TO_KEYS: &str = "
    SET t w NX; GET t => nil; v
    SET new w XX; EXISTS new => nil; :0
    SET t w GET => v
    SET t w EX 99; PERSIST t; SET t w PX 99000; PERSIST t => :1; +OK; :1
    SET t w EXAT 9999999999; EXPIRETIME t => :9999999999
    SET t w PXAT 9999999999001; PEXPIRETIME t => :9999999999001
    SET e w KEEPTTL; PERSIST e => :1
    GETEX t EX 99; PERSIST t; GETEX t PX 99000; PERSIST t => :1; v; :1
    GETEX t EXAT 9999999999; EXPIRETIME t => :9999999999
    GETEX t PXAT 9999999999001; PEXPIRETIME t => :9999999999001
    GETEX e PERSIST; TTL e => :-1
    EXPIRE e 99 NX; EXPIRE t 99 XX; EXPIRE e 99 GT; EXPIRE e 9999 LT => :0; :0; :0; :0
    BITCOUNT t 0 1 BIT; BITCOUNT t 0 1 BYTE => :1; :5
    BITFIELD b OVERFLOW SAT INCRBY u2 0 9 OVERFLOW FAIL INCRBY u2 0 1 => [:3 nil]
    BITFIELD b SET u2 0 3 OVERFLOW WRAP INCRBY u2 0 2 GET u2 0 => [:0 :1 :1]
    LINSERT l BEFORE b 1; LINSERT l AFTER b 2; LRANGE l 0 -1 => [a 1 b 2 a]
    LPOS l a RANK 2; LPOS l a COUNT 0; LPOS l b MAXLEN 1 => :2; [:0 :2]; nil
    LPOP l 2; RPOP l 2 => [a b]; [a]
    RPUSH l c; LMOVE l l RIGHT LEFT; BLMOVE l l LEFT RIGHT 1; LINDEX l -1 => c; c; c
    RPUSH l c; LMPOP 1 l RIGHT COUNT 2; BLMPOP 1 1 l LEFT COUNT 2 => [l [c a]]; [l [a b]]
    SINTERCARD 1 s LIMIT 1; ZINTERCARD 1 z LIMIT 2 => :1; :2
    SRANDMEMBER s 0; SPOP s 9; SCARD s => :0
    HRANDFIELD h 1 WITHVALUES; ZRANDMEMBER y 1 WITHSCORES => [a 1]; [a 5]
    ZADD z NX 9 a; ZADD z XX 9 d; ZADD z GT 0 a; ZADD z LT 9 a; ZMSCORE z a d => [1 nil]
    ZADD z CH 9 a; ZADD z INCR 1 a => :1; 10
    ZRANGE z 3 2 BYSCORE REV LIMIT 1 1 WITHSCORES; ZRANGE n [b + BYLEX => [b 2]; [b c]
    ZRANGESTORE d z 3 1 BYSCORE REV LIMIT 0 1; ZRANGE d 0 -1 => [c]
    ZRANGESTORE d n [c + BYLEX; ZREVRANGE z 0 0 WITHSCORES => :1; [c 3]
    ZRANGEBYSCORE z 1 3 WITHSCORES LIMIT 1 1; ZRANGEBYLEX n - + LIMIT 2 1 => [b 2]; [c]
    ZREVRANGEBYSCORE z 3 1 WITHSCORES LIMIT 0 1; ZREVRANGEBYLEX n + - LIMIT 2 1 => [c 3]; [a]
    ZINTER 2 z y WEIGHTS 9 1 AGGREGATE MIN WITHSCORES; ZDIFF 2 y s WITHSCORES => [a 5]; []
    ZUNION 2 y y WEIGHTS 2 1 AGGREGATE MAX WITHSCORES; ZDIFF 1 y WITHSCORES => [a 10]; [a 5]
    ZUNIONSTORE d 2 z y WEIGHTS 1 2 AGGREGATE MAX; ZSCORE d a => 10
    ZINTERSTORE d 2 z y WEIGHTS 3 1 AGGREGATE MIN; ZSCORE d a => 3
    ZMPOP 1 z MAX COUNT 2; BZMPOP 1 1 n MIN COUNT 2 => [z [[c 3] [b 2]]]; [n [[a 0] [b 0]]]
    ZPOPMIN z 2; ZPOPMAX n 2 => [a 1 b 2]; [c 0 b 0]
    SCAN 0 MATCH l COUNT 99; SCAN 0 TYPE hash COUNT 99 => [0 [l]]; [0 [h]]
    SSCAN s 0 MATCH b; HSCAN h 0 MATCH b; ZSCAN z 0 MATCH b => [0 [b]]; [0 []]; [0 [b 2]]
    HELLO 2 SETNAME mine; CLIENT GETNAME => mine";

const APPLIED_TO_STREAMS: &str = "
    XADD new NOMKSTREAM * a b; EXISTS new => nil; :0
    XADD x MAXLEN 2 * n 4; XLEN x => :2
    XADD x MINID = @3 * n 4; XLEN x => :2
    XTRIM x MAXLEN ~ 1; XTRIM x MAXLEN ~ 0 LIMIT 1; XTRIM x MINID @2 => :0; :0; :1
    XRANGE x - + COUNT 1; XREVRANGE x + - COUNT 1 => [[@1 [n 1]]]; [[@3 [n 3]]]
    XREAD COUNT 1 STREAMS x 0 => [[x [[@1 [n 1]]]]]
    XREADGROUP GROUP g d NOACK STREAMS x >; XPENDING x g - + 9 d => [[x [[@3 [n 3]]]]]; []
    XGROUP CREATE new g $ MKSTREAM; EXISTS new => :1
    XGROUP SETID x g @1 ENTRIESREAD 7; XINFO GROUPS x => entries-read :7 lag :2]]
    XGROUP CREATE x h @1 ENTRIESREAD 7; XINFO GROUPS x => entries-read :7 lag :2]]
    XPENDING x g IDLE 9999999 - + 9 => []
    XCLAIM x g d 0 @1 IDLE 9999999; XCLAIM x g e 9999999 @1 @2 JUSTID => [@1]
    XCLAIM x g d 0 @1 TIME 1; XCLAIM x g e 9999999 @1 @2 JUSTID => [@1]
    XCLAIM x g d 0 @1 RETRYCOUNT 7; XPENDING x g - + 1 => :7]]
    XCLAIM x g d 0 @3 FORCE JUSTID => [@3]
    XCLAIM x g d 0 @1 LASTID @3; XREADGROUP GROUP g c STREAMS x > => nil
    XAUTOCLAIM x g d 0 0 COUNT 1 JUSTID => [@2 [@1] []]
    XGROUP DESTROY x g; XINFO STREAM x FULL COUNT 1 => entries [[@1 [n 1]]] groups []]
    EXPIRE x 99 XX; EXPIRE x 99 NX; EXPIRE x 9 GT; EXPIRE x 999 LT => :0; :1; :0; :0
    SCAN 0 TYPE stream COUNT 99 => [0 [x]]";

/// These options choose only how Redis does its work.
const HINTS: &str = "
    FLUSHDB ASYNC; SET t v; FLUSHALL SYNC; DBSIZE => :0
    SCRIPT FLUSH ASYNC; SCRIPT FLUSH SYNC => +OK; +OK
    MEMORY USAGE none SAMPLES 1 => nil
    CLIENT SETINFO LIB-NAME any; CLIENT SETINFO LIB-VER 1 => +OK; +OK";

const REFUSED: &str = "XADD x 9999999999999-1 a b; XADD x 9999999999999-* a b; \
    XADD x ACKED * a b; XTRIM x MAXLEN 0 KEEPREF; XTRIM x MAXLEN 0 LIMIT 1; \
    XREADGROUP GROUP g c CLAIM 1 STREAMS x >; XREAD STREAMS x +; SET t w IFEQ v; \
    HSCAN h 0 NOVALUES; ZRANK z a WITHSCORE; COMMAND LIST FILTERBY PATTERN x*; \
    CONFIG SET maxmemory 1; CLIENT TRACKING ON; CLIENT REPLY OFF; SCRIPT DEBUG YES; \
    FLUSHALL LATER";

fn check(table: &str, fill: impl Fn(&mut Wire) -> Vec<String>) {
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    for row in table.trim().lines() {
        wire.expect("FLUSHALL", "+OK");
        let mut row = row.trim().to_owned();
        for (number, id) in (1..).zip(fill(&mut wire)) {
            row = row.replace(&format!("@{number}"), &id);
        }
        let (commands, end) = row.split_once(" => ").unwrap();
        let replies = wire.call(commands);
        assert!(replies.ends_with(end), "{row} gets {replies}");
    }
}

fn fill_keys(wire: &mut Wire) -> Vec<String> {
    wire.call(KEYS);
    Vec::new()
}

fn fill_stream(wire: &mut Wire) -> Vec<String> {
    let ids = STREAM.map(|it| wire.call(it));
    wire.call(GROUP);
    ids.into()
}

#[test]
fn options_of_keys_are_applied() {
    check(APPLIED_TO_KEYS, fill_keys);
}

#[test]
fn options_of_streams_are_applied() {
    check(APPLIED_TO_STREAMS, fill_stream);
}

#[test]
fn hints_change_no_result() {
    check(HINTS, fill_keys);
}

#[test]
fn other_options_are_refused() {
    let dir = scratch().unwrap();
    let (_broker, address) = start(dir.path(), "true");
    let mut wire = Wire::open(address);
    fill_keys(&mut wire);
    fill_stream(&mut wire);
    for command in REFUSED.split("; ") {
        let reply = wire.call(command);
        assert!(reply.starts_with('-'), "{command} gets {reply}");
    }
    wire.expect("XLEN x; GET t", ":3; v");
}

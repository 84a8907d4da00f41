//! The commands of the keyspace, for clients, transactions and scripts.

use self::Keys::{Counted, Fixed};
use crate::{
    call::Call,
    commands::{
        algebra, bits, hashes, keys, lists, members, pops, ranges, scans, server, sets, sorted,
        strings,
    },
    event::Event,
    reply::Answer,
};

/// Needs Read. A command that neither reads nor writes needs Describe.
pub(crate) const READS: u8 = 1;
/// Needs Write.
pub(crate) const WRITES: u8 = 1 << 1;
const UPDATES: u8 = READS | WRITES;
/// Removes elements, which then exist only in its reply.
const POPS: u8 = (1 << 2) | UPDATES;
const BLOCKS: u8 = 1 << 3;
/// Writes its first key, and reads the others.
pub(crate) const STORES: u8 = (1 << 4) | WRITES | SLOW;
/// Its work does not grow with the size of a collection.
pub(crate) const QUICK: u8 = 1 << 5;
/// Its work can exceed one pass over its keys.
pub(crate) const SLOW: u8 = 1 << 6;

/// The words that are keys.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Keys {
    /// The first index, the last one, and the step. A negative index counts from the end.
    Fixed(i8, i8, i8),
    /// The word at this index is the number of the keys that follow it.
    Counted(usize),
}

const NONE: Keys = Fixed(0, 0, 0);
const ONE: Keys = Fixed(1, 1, 1);
const TWO: Keys = Fixed(1, 2, 1);
const SECOND: Keys = Fixed(2, 2, 1);
const ALL: Keys = Fixed(1, -1, 1);
const PAIRS: Keys = Fixed(1, -1, 2);
/// All words before the timeout.
const TIMED: Keys = Fixed(1, -2, 1);

type Handler = fn(&mut Event<'_>, Call<'_>) -> Answer;

/// Scripts can call only the commands that have a handler.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Run {
    Data(Handler),
    Watch,
    Eval,
    Script,
}

/// A row of the table.
#[derive(Debug)]
pub struct Spec {
    pub name: &'static str,
    /// The number of words, or its minimum if this is negative.
    pub arity: i8,
    pub(crate) keys: Keys,
    flags: u8,
    pub(crate) run: Run,
}

impl Spec {
    /// Ignores the case of the name.
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        let lower = name.iter().map(u8::to_ascii_lowercase);
        let found = COMMANDS.binary_search_by(|it| it.name.bytes().cmp(lower.clone()));
        found.ok().map(|index| &COMMANDS[index])
    }

    pub fn all() -> &'static [Self] {
        COMMANDS
    }

    pub(crate) fn has(&self, flags: u8) -> bool {
        self.flags & flags == flags
    }

    /// Returns whether the command can add records.
    pub fn writes(&self) -> bool {
        self.has(WRITES)
    }

    pub fn blocks(&self) -> bool {
        self.has(BLOCKS)
    }

    /// Returns whether the command removes elements that then exist only in its reply.
    pub fn pops(&self) -> bool {
        self.has(POPS)
    }

    /// Returns whether the reply can have elements that stay in a list, a set or a sorted set.
    pub fn reads_elements(&self) -> bool {
        matches!(
            self.name,
            "blmove"
                | "brpoplpush"
                | "eval"
                | "eval_ro"
                | "evalsha"
                | "evalsha_ro"
                | "lindex"
                | "lmove"
                | "lrange"
                | "rpoplpush"
                | "sdiff"
                | "sinter"
                | "smembers"
                | "srandmember"
                | "sscan"
                | "sunion"
                | "zdiff"
                | "zinter"
                | "zrandmember"
                | "zrange"
                | "zrangebylex"
                | "zrangebyscore"
                | "zrevrange"
                | "zrevrangebylex"
                | "zrevrangebyscore"
                | "zscan"
                | "zunion"
        )
    }

    /// Returns the first key, the last key and the step, as `COMMAND` reports them.
    pub fn key_range(&self) -> (i8, i8, i8) {
        match self.keys {
            Fixed(first, last, step) => (first, last, step),
            Counted(_) if self.has(STORES) => (1, 1, 1),
            Counted(_) => (0, 0, 0),
        }
    }
}

const fn spec(name: &'static str, arity: i8, keys: Keys, flags: u8, run: Run) -> Spec {
    Spec {
        name,
        arity,
        keys,
        flags,
        run,
    }
}

const fn data(name: &'static str, arity: i8, keys: Keys, flags: u8, handler: Handler) -> Spec {
    spec(name, arity, keys, flags, Run::Data(handler))
}

/// Sorted by name.
#[rustfmt::skip]
static COMMANDS: &[Spec] = &[
    data("append", 3, ONE, WRITES, strings::set_range),
    data("bitcount", -2, ONE, READS | SLOW, bits::count),
    data("bitfield", -2, ONE, UPDATES, bits::fields),
    data("bitfield_ro", -2, ONE, READS, bits::fields),
    data("blmove", 6, TWO, UPDATES | QUICK | BLOCKS, lists::transfer),
    data("blmpop", -5, Counted(2), POPS | BLOCKS, pops::pop),
    data("blpop", -3, TIMED, POPS | BLOCKS | QUICK, pops::pop),
    data("brpop", -3, TIMED, POPS | BLOCKS | QUICK, pops::pop),
    data("brpoplpush", 4, TWO, UPDATES | QUICK | BLOCKS, lists::transfer),
    data("bzmpop", -5, Counted(2), POPS | BLOCKS, pops::pop),
    data("bzpopmax", -3, TIMED, POPS | BLOCKS | QUICK, pops::pop),
    data("bzpopmin", -3, TIMED, POPS | BLOCKS | QUICK, pops::pop),
    data("dbsize", 1, NONE, QUICK, server::size),
    data("decr", 2, ONE, UPDATES | QUICK, strings::increment),
    data("decrby", 3, ONE, UPDATES | QUICK, strings::increment),
    data("del", -2, ALL, WRITES, keys::delete),
    data("echo", 2, NONE, QUICK, server::echo),
    spec("eval", -3, Counted(2), WRITES | SLOW, Run::Eval),
    spec("eval_ro", -3, Counted(2), WRITES | SLOW, Run::Eval),
    spec("evalsha", -3, Counted(2), WRITES | SLOW, Run::Eval),
    spec("evalsha_ro", -3, Counted(2), WRITES | SLOW, Run::Eval),
    data("exists", -2, ALL, QUICK, keys::exists),
    data("expire", -3, ONE, WRITES, keys::expire),
    data("expireat", -3, ONE, WRITES, keys::expire),
    data("expiretime", 2, ONE, QUICK, keys::expiry),
    data("flushall", -1, NONE, WRITES | SLOW, server::flush),
    data("flushdb", -1, NONE, WRITES | SLOW, server::flush),
    data("get", 2, ONE, READS | QUICK, strings::get),
    data("getbit", 3, ONE, READS | QUICK, bits::get),
    data("getdel", 2, ONE, UPDATES | QUICK, strings::get_and_delete),
    data("getex", -2, ONE, UPDATES | QUICK, strings::get_and_expire),
    data("getrange", 4, ONE, READS | QUICK, strings::get_range),
    data("getset", 3, ONE, UPDATES | QUICK, strings::set),
    data("hdel", -3, ONE, WRITES | QUICK, members::remove),
    data("hexists", 3, ONE, READS | QUICK, members::get),
    data("hget", 3, ONE, READS | QUICK, members::get),
    data("hgetall", 2, ONE, READS, members::all),
    data("hincrby", 4, ONE, UPDATES | QUICK, hashes::increment),
    data("hincrbyfloat", 4, ONE, UPDATES | QUICK, hashes::increment_float),
    data("hkeys", 2, ONE, READS, members::all),
    data("hlen", 2, ONE, READS | QUICK, members::count),
    data("hmget", -3, ONE, READS | QUICK, members::get_many),
    data("hmset", -4, ONE, WRITES | QUICK, hashes::set),
    data("hrandfield", -2, ONE, READS | SLOW, members::random),
    data("hscan", -3, ONE, READS | SLOW, scans::scan_members),
    data("hset", -4, ONE, WRITES | QUICK, hashes::set),
    data("hsetnx", 4, ONE, WRITES | QUICK, hashes::set_new),
    data("hstrlen", 3, ONE, READS | QUICK, members::get),
    data("hvals", 2, ONE, READS, members::all),
    data("incr", 2, ONE, UPDATES | QUICK, strings::increment),
    data("incrby", 3, ONE, UPDATES | QUICK, strings::increment),
    data("incrbyfloat", 3, ONE, UPDATES | QUICK, strings::increment_float),
    data("keys", 2, NONE, SLOW, scans::keys),
    data("lindex", 3, ONE, READS | QUICK, lists::get),
    data("linsert", 5, ONE, WRITES, lists::insert),
    data("llen", 2, ONE, READS | QUICK, members::count),
    data("lmove", 5, TWO, UPDATES | QUICK, lists::transfer),
    data("lmpop", -4, Counted(1), POPS, pops::pop),
    data("lpop", -2, ONE, POPS, pops::pop),
    data("lpos", -3, ONE, READS, lists::position),
    data("lpush", -3, ONE, WRITES | QUICK, lists::push),
    data("lpushx", -3, ONE, WRITES | QUICK, lists::push),
    data("lrange", 4, ONE, READS, lists::range),
    data("lrem", 4, ONE, WRITES, lists::remove),
    data("lset", 4, ONE, WRITES | QUICK, lists::set),
    data("ltrim", 4, ONE, WRITES, lists::trim),
    data("memory", -2, SECOND, QUICK, keys::memory),
    data("mget", -2, ALL, READS | QUICK, strings::get_many),
    data("mset", -3, PAIRS, WRITES, strings::set_many),
    data("msetnx", -3, PAIRS, WRITES, strings::set_many),
    data("persist", 2, ONE, WRITES, keys::persist),
    data("pexpire", -3, ONE, WRITES, keys::expire),
    data("pexpireat", -3, ONE, WRITES, keys::expire),
    data("pexpiretime", 2, ONE, QUICK, keys::expiry),
    data("ping", -1, NONE, QUICK, server::echo),
    data("psetex", 4, ONE, WRITES, strings::set),
    data("pttl", 2, ONE, QUICK, keys::expiry),
    data("publish", 3, NONE, WRITES | QUICK, server::publish),
    data("randomkey", 1, NONE, SLOW, scans::random_key),
    data("rename", 3, TWO, UPDATES, keys::rename),
    data("renamenx", 3, TWO, UPDATES, keys::rename),
    data("rpop", -2, ONE, POPS, pops::pop),
    data("rpoplpush", 3, TWO, UPDATES | QUICK, lists::transfer),
    data("rpush", -3, ONE, WRITES | QUICK, lists::push),
    data("rpushx", -3, ONE, WRITES | QUICK, lists::push),
    data("sadd", -3, ONE, WRITES | QUICK, sets::add),
    data("scan", -2, NONE, SLOW, scans::scan),
    data("scard", 2, ONE, READS | QUICK, members::count),
    spec("script", -2, NONE, WRITES | SLOW, Run::Script),
    data("sdiff", -2, ALL, READS | SLOW, algebra::combine),
    data("sdiffstore", -3, ALL, STORES, algebra::combine),
    data("set", -3, ONE, WRITES, strings::set),
    data("setbit", 4, ONE, UPDATES, bits::set),
    data("setex", 4, ONE, WRITES, strings::set),
    data("setnx", 3, ONE, WRITES | QUICK, strings::set_many),
    data("setrange", 4, ONE, WRITES, strings::set_range),
    data("sinter", -2, ALL, READS | SLOW, algebra::combine),
    data("sintercard", -3, Counted(1), READS | SLOW, algebra::combine),
    data("sinterstore", -3, ALL, STORES, algebra::combine),
    data("sismember", 3, ONE, READS | QUICK, members::get),
    data("smembers", 2, ONE, READS, members::all),
    data("smismember", -3, ONE, READS | QUICK, members::get_many),
    data("smove", 4, TWO, UPDATES | QUICK, sets::transfer),
    data("spop", -2, ONE, POPS, sets::pop),
    data("srandmember", -2, ONE, READS | SLOW, members::random),
    data("srem", -3, ONE, WRITES | QUICK, members::remove),
    data("sscan", -3, ONE, READS | SLOW, scans::scan_members),
    data("strlen", 2, ONE, READS | QUICK, strings::length),
    data("substr", 4, ONE, READS | QUICK, strings::get_range),
    data("sunion", -2, ALL, READS | SLOW, algebra::combine),
    data("sunionstore", -3, ALL, STORES, algebra::combine),
    data("time", 1, NONE, QUICK, server::time),
    data("touch", -2, ALL, QUICK, keys::exists),
    data("ttl", 2, ONE, QUICK, keys::expiry),
    data("type", 2, ONE, QUICK, keys::type_name),
    data("unlink", -2, ALL, WRITES, keys::delete),
    spec("watch", -2, ALL, QUICK, Run::Watch),
    data("zadd", -4, ONE, WRITES | QUICK, sorted::add),
    data("zcard", 2, ONE, READS | QUICK, members::count),
    data("zcount", 4, ONE, READS | QUICK, ranges::count),
    data("zdiff", -3, Counted(1), READS | SLOW, algebra::combine),
    data("zdiffstore", -4, Counted(2), STORES, algebra::combine),
    data("zincrby", 4, ONE, UPDATES | QUICK, sorted::add),
    data("zinter", -3, Counted(1), READS | SLOW, algebra::combine),
    data("zintercard", -3, Counted(1), READS | SLOW, algebra::combine),
    data("zinterstore", -4, Counted(2), STORES, algebra::combine),
    data("zlexcount", 4, ONE, READS | QUICK, ranges::count),
    data("zmpop", -4, Counted(1), POPS, pops::pop),
    data("zmscore", -3, ONE, READS | QUICK, members::get_many),
    data("zpopmax", -2, ONE, POPS, pops::pop),
    data("zpopmin", -2, ONE, POPS, pops::pop),
    data("zrandmember", -2, ONE, READS | SLOW, members::random),
    data("zrange", -4, ONE, READS, ranges::read),
    data("zrangebylex", -4, ONE, READS, ranges::read),
    data("zrangebyscore", -4, ONE, READS, ranges::read),
    data("zrangestore", -5, TWO, STORES, ranges::store),
    data("zrank", 3, ONE, READS | QUICK, sorted::rank),
    data("zrem", -3, ONE, WRITES | QUICK, members::remove),
    data("zremrangebylex", 4, ONE, WRITES, ranges::remove),
    data("zremrangebyrank", 4, ONE, WRITES, ranges::remove),
    data("zremrangebyscore", 4, ONE, WRITES, ranges::remove),
    data("zrevrange", -4, ONE, READS, ranges::read),
    data("zrevrangebylex", -4, ONE, READS, ranges::read),
    data("zrevrangebyscore", -4, ONE, READS, ranges::read),
    data("zrevrank", 3, ONE, READS | QUICK, sorted::rank),
    data("zscan", -3, ONE, READS | SLOW, scans::scan_members),
    data("zscore", 3, ONE, READS | QUICK, members::get),
    data("zunion", -3, Counted(1), READS | SLOW, algebra::combine),
    data("zunionstore", -4, Counted(2), STORES, algebra::combine),
];

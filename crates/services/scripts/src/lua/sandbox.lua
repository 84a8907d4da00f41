-- Builds what a script sees, runs the script, and returns its result or {err = ...}.
--
-- The files of this directory are Lua 5.4 and use its real globals. A script reaches only the
-- table `globals`. The hook that counts steps does not run inside functions of C, so a script gets
-- such a function only if the size of its arguments bounds its time.
local host = ...
local type, error, rawget, format = type, error, rawget, string.format

-- Conversions of arguments, as Lua 5.1 makes them.

local function refuse(expected, value)
  error(format("bad argument (%s expected, got %s)", expected, type(value)), 0)
end

local function text(value)
  local kind = type(value)
  if kind == "string" then return value end
  return kind == "number" and format("%.14g", value) or refuse("string", value)
end

-- Redis gives infinite scores as words.
local WORDS = { inf = math.huge, infinity = math.huge, nan = 0 / 0 }

local function to_number(value)
  local result = tonumber(value)
  if result then return result * 1.0 end
  if type(value) ~= "string" or #value > 9 then return nil end
  local sign, word = string.match(string.lower(value), "^([+-]?)(.*)")
  return WORDS[word] and (sign == "-" and -WORDS[word] or WORDS[word])
end

local function number(value)
  return to_number(value) or refuse("number", value)
end

local function integer(value, default)
  if value == nil and default then return default end
  return math.tointeger(value) or math.tointeger((math.modf(number(value)))) or math.mininteger
end

local function list(value)
  return type(value) == "table" and value or refuse("table", value)
end

host.text, host.number, host.integer, host.list = text, number, integer, list
host.to_number = to_number

-- The basic functions.

local globals = {
  KEYS = host.keys, ARGV = host.arguments, _VERSION = "Lua 5.1",
  assert = assert, rawequal = rawequal, rawget = rawget, rawset = rawset, type = type,
}

function globals.pairs(value) return pairs(list(value)) end

-- A table stores a whole float as an integer, and the real `next` finds only that.
function globals.next(items, key)
  return next(items, type(key) == "number" and math.tointeger(key) or key)
end

function globals.select(index, ...)
  return select(index == "#" and index or integer(index), ...)
end

function globals.tonumber(value, base)
  if base == nil or base == 10 then return to_number(value) end
  local digits = text(value)
  if base == 16 then digits = string.gsub(digits, "^0[xX]", "") end
  return to_number(tonumber(digits, integer(base)))
end

function globals.tostring(value)
  return type(value) == "number" and text(value) or tostring(value)
end

function globals.error(message, level)
  level = integer(level, 1)
  if level > 0 and type(message) == "number" then message = text(message) end
  error(message, level > 0 and level + 1 or 0)
end

-- Dramatiq probes this limit, and divides its commands by it.
local MAX_UNPACKED = 7999

function globals.unpack(items, first, last)
  first, last = integer(first, 1), integer(last, #list(items))
  if last - (first + 0.0) >= MAX_UNPACKED then error("too many results to unpack", 2) end
  return table.unpack(items, first, last)
end

function globals.collectgarbage(option)
  return option == "count" and collectgarbage("count") or 0
end

-- `a .. __join .. b` first meets `b`, and then `a`. No code of the script runs in between.
local join, right = {}, nil
local JOINS = { string = true, table = true }

globals.__join = setmetatable(join, {
  __metatable = false,
  __concat = function(a, b)
    local is_first = rawequal(a, join)
    if is_first then a = b end
    local kind = type(a)
    if kind == "number" then
      a = format("%.14g", a)
    elseif not JOINS[kind] then
      error("attempt to concatenate a " .. kind .. " value", 2)
    end
    if not is_first then return a .. right end
    right = a
    return join
  end,
  -- `a >> __join >> b` meets `a` before `b` is evaluated.
  __shr = function(a)
    return setmetatable({}, { __shr = function(_, b) return a .. join .. b end })
  end,
})

-- Errors. A script cannot catch a limit, which is a userdata or Lua's message about memory.

local STEPS_PER_ERROR = 100

local function pass_limits(ok, ...)
  if ok then return true, ... end
  local reason = ...
  if reason == "not enough memory" or type(reason) == "userdata" and reason ~= host.null then
    error(reason, 0)
  end
  -- The hook itself fails on a full stack, and then counts nothing.
  host.spend(STEPS_PER_ERROR)
  return false, reason
end

local function error_of(reply)
  local message = type(reply) == "table" and rawget(reply, "err")
  return type(message) == "string" and message
end

local function with_message(ok, ...)
  if ok then return true, ... end
  return false, error_of(...) or ...
end

function globals.pcall(...)
  return with_message(pass_limits(pcall(...)))
end

local function handle(handler, ok, ...)
  if ok then return true, ... end
  return false, (select(2, pass_limits(pcall(handler, ...))))
end

-- The real xpcall would run the handler inside the hook, where no steps are counted.
function globals.xpcall(body, handler)
  return handle(handler, pass_limits(pcall(body)))
end

-- Metatables. Lua sees only `relay`, and never a script's own, because nothing can interrupt
-- a finalizer (`__gc`) or the collection of weak tables (`__mode`).

local metatables, relay = {}, nil

local function method(value, name)
  return metatables[value] and rawget(metatables[value], name)
end

local function new_relay()
  local result = {}
  for name in string.gmatch("add sub mul div mod pow unm concat lt call", "%a+") do
    result["__" .. name] = function(...)
      local a, b = ...
      if rawequal(b, join) then b = right end
      local handler = method(a, "__" .. name) or name ~= "call" and method(b, "__" .. name)
      if not handler then error("attempt to use a table without __" .. name, 2) end
      if name == "call" then return handler(...) end
      return handler(a, b)
    end
  end
  function result.__le(a, b)
    local handler = method(a, "__le")
    if handler then return handler(a, b) end
    return not (b < a)
  end
  function result.__eq(a, b)
    local handler = method(a, "__eq")
    return handler and rawequal(handler, method(b, "__eq")) and handler(a, b)
  end
  function result.__index(object, key)
    local handler = method(object, "__index")
    if type(handler) == "function" then return handler(object, key) end
    return handler and handler[key]
  end
  function result.__newindex(object, key, value)
    local handler = method(object, "__newindex") or rawset
    if type(handler) == "function" then handler(object, key, value) else handler[key] = value end
  end
  function result.__tostring(object)
    local handler = method(object, "__tostring")
    return handler and handler(object) or format("table: %p", object)
  end
  return result
end

function globals.setmetatable(object, metatable)
  if method(object, "__metatable") then error("cannot change a protected metatable", 2) end
  relay = relay or new_relay()
  setmetatable(object, metatable and list(metatable) and relay)
  metatables[object] = metatable
  return object
end

function globals.getmetatable(object)
  return method(object, "__metatable") or metatables[object]
end

local function next_raw(items, index)
  local value = rawget(items, index + 1)
  if value ~= nil then return index + 1, value end
end

-- That of Lua 5.1 ignores `__index`.
function globals.ipairs(items)
  if metatables[items] then return next_raw, items, 0 end
  return ipairs(list(items))
end

-- The library `redis`.

local redis = {
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.0.0", REDIS_VERSION_NUM = 0x070000,
}
globals.redis, globals.server = redis, redis

function redis.pcall(...)
  return host.command({ ... }, select("#", ...))
end

function redis.call(...)
  local reply = host.command({ ... }, select("#", ...))
  if error_of(reply) then error(reply) end
  return reply
end

function redis.error_reply(message)
  message = string.gsub(text(message), "^%-", "")
  return { err = string.find(message, " ", 1, true) and message or "ERR " .. message }
end

function redis.status_reply(message) return { ok = text(message) } end

function redis.sha1hex(value) return host.sha1(text(value)) end

-- The log of a node is not for clients.
function redis.log() end

function redis.replicate_commands() return true end

function redis.set_repl(targets)
  if targets ~= 3 then error("Quipu replicates every write: use redis.REPL_ALL", 2) end
end

function redis.setresp(version)
  if version ~= 2 then error("Quipu supports only redis.setresp(2)", 2) end
end

-- The other libraries load at their first use, so that a short script starts quickly.

local LIBRARIES = {
  string = true, table = true, math = true, bit = true, cjson = true, cmsgpack = true, struct = true,
}

setmetatable(globals, {
  __index = function(_, name)
    if not LIBRARIES[name] then
      error("Script attempted to access nonexistent global variable '" .. text(name) .. "'", 2)
    end
    globals[name] = host.library(name)(host)
    return globals[name]
  end,
})

local strings = getmetatable("")
function strings.__index(_, name) return globals.string[name] end
function strings.__add(a, b) return number(a) + number(b) end
function strings.__sub(a, b) return number(a) - number(b) end
function strings.__mul(a, b) return number(a) * number(b) end
function strings.__mod(a, b) return number(a) % number(b) end

globals._G = setmetatable({}, {
  __metatable = false,
  __index = globals,
  __newindex = function() error("Attempt to modify a readonly table", 2) end,
})

local ok, result = pass_limits(pcall(assert(load(host.code, nil, "b", globals._G))))
if ok then return result end
local has_text = type(result) == "string" or type(result) == "number"
return { err = error_of(result) or "ERR " .. (has_text and text(result) or "unknown error") }

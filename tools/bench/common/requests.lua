-- Requests for wrk, to raftkv or to etcd's JSON gateway, with random keys.
--   wrk ... -s requests.lua URL -- STORE OPERATION KEYS VALUE_BYTES [QUERY]
-- QUERY is added to raftkv's GET requests. The last line printed is the result as JSON, with latencies in microseconds.

local ALPHABET = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"

local threads = 0

function setup(thread)
  threads = threads + 1
  thread:set("number", threads)
end

local function base64(text)
  local parts = {}
  for i = 1, #text, 3 do
    local a, b, c = string.byte(text, i, i + 2)
    local n = a * 65536 + (b or 0) * 256 + (c or 0)
    for shift = 18, 0, -6 do
      local at = math.floor(n / 2 ^ shift) % 64 + 1
      table.insert(parts, string.sub(ALPHABET, at, at))
    end
    if not b then parts[#parts - 1] = "=" end
    if not c then parts[#parts] = "=" end
  end
  return table.concat(parts)
end

local function key(number) return string.format("key%05d", number) end

local raftkv = {}

function raftkv.put(number) return wrk.format("PUT", "/v1/kv/" .. key(number), octets, value) end
function raftkv.get(number) return wrk.format("GET", "/v1/kv/" .. key(number) .. query) end
function raftkv.stale(number) return wrk.format("GET", "/v1/kv/" .. key(number) .. "?consistency=stale") end
function raftkv.json(number) return wrk.format("GET", "/v1/kv/" .. key(number) .. "?format=json") end
function raftkv.list() return wrk.format("GET", "/v1/kv?prefix=key&limit=100") end
function raftkv.ttl(number) return wrk.format("PUT", "/v1/kv/ttl" .. number .. "?ttl=1h", octets, value) end
function raftkv.conditional(number) return wrk.format("PUT", "/v1/kv/" .. key(number), {["If-Match"] = "*"}, value) end

-- A run takes at least a second, so no two have the same idempotency keys.
local began, sent = os.time(), 0

function raftkv.idempotent(n)
  sent = sent + 1
  return wrk.format("PUT", "/v1/kv/" .. key(n), {["Idempotency-Key"] = began .. "-" .. number .. "-" .. sent}, value)
end

local etcd = {}

local function etcd_key(number)
  encoded[number] = encoded[number] or base64(key(number))
  return encoded[number]
end

function etcd.put(number)
  return wrk.format("POST", "/v3/kv/put", json, string.format('{"key":"%s","value":"%s"}', etcd_key(number), value64))
end

function etcd.get(number)
  return wrk.format("POST", "/v3/kv/range", json, string.format('{"key":"%s"}', etcd_key(number)))
end

function init(args)
  local store = ({raftkv = raftkv, etcd = etcd})[args[1]]
  local operation = args[2]
  keys = tonumber(args[3])
  value = string.rep("x", tonumber(args[4]))
  query = (args[5] or "") ~= "" and "?" .. args[5] or ""
  value64 = base64(value)
  encoded = {}
  json = {["Content-Type"] = "application/json"}
  octets = {["Content-Type"] = "application/octet-stream"}
  math.randomseed(number * 7919)
  make = store[operation]
end

function request()
  return make(math.random(0, keys - 1))
end

-- wrk counts responses with a status above 399 as errors.
function done(summary, latency, requests)
  io.write(string.format(
    '{"requests": %d, "duration_us": %d, "p50_us": %d, "p99_us": %d, ' ..
    '"refused": %d, "connect": %d, "read": %d, "write": %d, "timeout": %d}\n',
    summary.requests, summary.duration, latency:percentile(50), latency:percentile(99),
    summary.errors.status, summary.errors.connect, summary.errors.read, summary.errors.write, summary.errors.timeout))
end

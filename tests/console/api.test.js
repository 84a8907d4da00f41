// The HTTP API, and the protection of the console against other web sites.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { test } from "node:test";
import { eventually, Node, range } from "./lib.js";

const node = await Node.start("dev", "--console-host", "console.example");
const status = async (...request) => (await node.request(...request)).status;

test("the examples of docs/http-api.md work", () => {
  const page = readFileSync("../../docs/http-api.md", "utf8");
  const examples = [...page.matchAll(/```sh\n(.*?)```/gs)].map((match) => match[1]).join("");
  assert.ok(examples.includes("curl"));
  const strict = 'curl() { command curl --silent --show-error --fail "$@"; }\n';
  node.sh(strict + examples.replaceAll("localhost:9094", node.http));
});

test("a cursor returns each record once and in order", async () => {
  await node.api("POST", "/topics", { name: "paged", partitions: 5 });
  await node.produce("paged", range(500, (n) => ({ key: `k${n % 11}`, value: `${n}` })));
  const [seen, next] = [[], new Map()];
  for (let page = { cursor: "" }; ; ) {
    page = await node.api("GET", `/topics/paged/records?limit=37&cursor=${page.cursor}`);
    if (page.records.length === 0) break;
    for (const { partition, offset, value } of page.records) {
      assert.equal(offset, next.get(partition) ?? 0);
      next.set(partition, offset + 1);
      seen.push(Number(value));
    }
  }
  assert.deepEqual(seen.sort((a, b) => a - b), range(500, (n) => n));
});

test("a group continues after its committed cursor, and a reader can wait", async () => {
  await node.api("POST", "/topics", { name: "polled" });
  await node.produce("polled", [{ value: "first" }]);
  const { cursor } = await node.api("GET", "/topics/polled/records?group=script");
  await node.api("POST", "/groups/script/offsets", { topic: "polled", cursor });
  const waiting = node.api("GET", "/topics/polled/records?group=script&wait=30s");
  await node.produce("polled", [{ value: "second" }]);
  assert.deepEqual((await waiting).records.map((it) => it.value), ["second"]);
  const plan = await node.api("POST", "/groups/script/offsets?dry_run=true", { topic: "polled", to: "earliest" });
  assert.deepEqual(plan.offsets, [{ partition: 0, from: 1, to: 0 }]);
  assert.equal((await node.api("GET", "/topics/polled/records?group=script")).records.length, 1);
});

test("a group that retention has overtaken fails, or continues in every partition", async () => {
  await node.api("POST", "/topics", { name: "expired", partitions: 2 });
  await node.produce("expired", range(400, (n) => ({ partition: n % 2, value: `${n}` })));
  await node.api("POST", "/groups/late/offsets", { topic: "expired", to: "1" });
  node.sh("for p in 0 1; do quipu topic delete-records expired --partition $p --before 5; done");
  await assert.rejects(node.api("GET", "/topics/expired/records?group=late"), /skip_deleted=true/);
  let page = await node.api("GET", "/topics/expired/records?group=late&limit=1&skip_deleted=true");
  assert.equal(page.records[0].offset, 5);
  // The order of the partitions is random. One of them is left out with a probability of 2^-59.
  for (let poll = 0; poll < 59; poll++) page = await node.api("GET", `/topics/expired/records?limit=1&skip_deleted=true&cursor=${page.cursor}`);
  assert.doesNotMatch(page.cursor, /:5\b/);
  assert.match(await (await fetch(`${node.url}/topics/expired/records/0/1`)).text(), /offset 5/);
});

test("a search returns each match once, the newest first", async () => {
  await node.api("POST", "/topics", { name: "searched", partitions: 3 });
  const start = Date.now() - 10_000;
  await node.produce("searched", range(6000, (n) => ({ partition: n % 3, timestamp: start + n, value: `n=${n};` })));
  const found = [];
  for (let step = { cursor: "" }; step.cursor !== null; ) {
    step = await node.api("GET", `/topics/searched/search?text=7%3B&cursor=${step.cursor}`);
    found.push(...step.records.map((it) => it.value));
  }
  assert.deepEqual(found, range(600, (n) => `n=${5997 - 10 * n};`));
});

test("a body is stored byte for byte", async () => {
  await node.api("POST", "/topics", { name: "bytes" });
  const body = Buffer.from(range(256, (n) => n));
  const headers = { "x-signature": "abc", authorization: "Basic c2VjcmV0", "content-type": "image/png" };
  await node.request("POST", "/topics/bytes/value?header=x-signature&header=Authorization", body, headers);
  const download = await node.request("GET", "/topics/bytes/partitions/0/records/0/value");
  assert.deepEqual(Buffer.from(await download.arrayBuffer()), body);
  assert.match(download.headers.get("content-disposition"), /^attachment/);
  const [record] = (await node.api("GET", "/topics/bytes/records")).records;
  assert.deepEqual(record.headers.map((it) => it.key), ["content-type", "x-signature"]);
});

test("bad requests get an error and store nothing", async () => {
  await node.api("POST", "/topics", { name: "strict" });
  for (const [expected, ...request] of [
    [400, "POST", "/topics/strict/records", '{"value":"a"}\n{"vlaue":"b"}'],
    [400, "POST", "/topics/strict/records", ""],
    [413, "POST", "/topics/strict/value", "x".repeat(1_500_000)],
    [404, "POST", "/topics/missing/value", "a"],
    [409, "POST", "/topics", { name: "strict" }],
    [400, "GET", "/topics/strict/records?limit=0"],
    [400, "GET", "/topics/strict/records?cursor=0:-1"],
    [400, "GET", "/topics/strict/records?cursor=0:99"],
    [404, "GET", "/topics/strict/records?partition=7"],
    [400, "GET", "/topics/strict/search?text=(&regex=true"],
    [400, "GET", "/topics?sort=colour"],
    [400, "GET", "/topics/strict/records?from=1798243200000"],
    [400, "PATCH", "/topics/strict", { config: { "retention.ms": {} } }],
    [400, "POST", "/dead-letters/strict/strict/discard"],
    [400, "POST", "/dead-letters/strict/strict/redrive"],
    [400, "POST", "/dead-letters/strict/strict/redrive?all=0"],
    [400, "POST", "/groups/g/offsets", { topic: "strict", to: "1798243200000" }],
    [400, "POST", "/groups/g/offsets?dry_run", { topic: "strict", to: "latest" }],
    [400, "POST", "/groups/g/offsets?dry-run=true", { topic: "strict", to: "latest" }],
    [400, "POST", "/groups/g/offsets?dry_run=true", { topic: "strict", cursor: "0:99" }],
    [400, "DELETE", "/topics/strict?dry-run=true"],
    [404, "GET", "/nothing"],
  ]) {
    const response = await node.request(...request);
    assert.equal(response.status, expected, request.slice(0, 2).join(" "));
    assert.ok((await response.json()).error);
  }
  assert.deepEqual((await node.api("GET", "/topics/strict/records")).records, []);
});

test("settings take their natural types, and those without an effect are named", async () => {
  const config = { "retention.ms": 60000, "cleanup.policy": ["compact", "delete"], preallocate: false };
  const topic = await node.api("POST", "/topics", { name: "typed", config });
  assert.deepEqual([topic.config["retention.ms"], topic.config["cleanup.policy"]], ["60000", "compact,delete"]);
  assert.deepEqual(topic.ignored_config, ["preallocate"]);
});

test("a discarded dead letter is no longer listed", async () => {
  node.sh("quipu queue create junk --partitions 1; quipu queue send junk; quipu queue receive junk --count 2 --action reject", "a\nb\n");
  const count = async () => (await node.api("GET", "/dead-letters/junk/junk")).items.length;
  await eventually(async () => assert.equal(await count(), 2));
  assert.deepEqual(await node.api("POST", "/dead-letters/junk/junk/discard?letter=0:1"), { discarded: 1 });
  assert.equal(await count(), 1);
});

test("pages and searches decode Avro with a registry", async (context) => {
  const schema = JSON.stringify({ type: "record", name: "Order", fields: [{ name: "item", type: "string" }] });
  const registry = createServer((_, response) => response.end(JSON.stringify({ schema })));
  await new Promise((resolve) => registry.listen(0, "127.0.0.1", resolve));
  context.after(() => registry.close().closeAllConnections());
  const decoding = await Node.start("dev", "--registry", `http://127.0.0.1:${registry.address().port}`);
  await decoding.api("POST", "/topics", { name: "avro" });
  const value = "\0\0\0\0\x01\x08loom";
  await decoding.produce("avro", [{ value }]);
  const found = await decoding.api("GET", "/topics/avro/search?field=item=loom");
  assert.equal(found.records[0].value, '{"item":"loom"}');
  assert.match(await (await fetch(`${decoding.url}/topics/avro/records/0/0`)).text(), /&quot;item&quot;/);
  assert.equal((await decoding.api("GET", "/topics/avro/records")).records[0].value, value);
});

test("lists are filtered, sorted and paged", async () => {
  for (const n of range(102, (n) => n)) await node.api("POST", "/topics", { name: `list-${1000 + n}` });
  await node.produce("list-1050", [{ value: "a" }]);
  const second = await node.api("GET", "/topics?q=list-&page=2");
  assert.deepEqual([second.total, second.items.map((it) => it.name)], [102, ["list-1100", "list-1101"]]);
  await eventually(async () => {
    assert.equal((await node.api("GET", "/topics?q=list-&sort=-records")).items[0].name, "list-1050");
  });
});

test("foreign host names are refused, except by the probes", () => {
  const get = (host, path) => node.sh(`curl -s -o /dev/null -w '%{http_code}' -H 'Host: ${host}' ${node.url}${path}`);
  for (const path of ["/", "/api/v1/topics", "/static/app.js"]) {
    assert.deepEqual([get("evil.example", path), get("console.example:80", path)], ["403", "200"]);
  }
  for (const path of ["/healthz", "/readyz", "/metrics"]) assert.equal(get("evil.example", path), "200");
});

test("other web sites cannot make changes", async () => {
  for (const headers of [{ origin: "http://evil.example" }, { "sec-fetch-site": "cross-site" }]) {
    assert.equal(await status("POST", "/topics", { name: "forged" }, headers), 403);
  }
  assert.equal(await status("GET", "/topics/forged"), 404);
});

test("each mode allows only its features, and a server shows no records by default", async () => {
  for (const [args, reads] of [[["server", "--node-id", "1"], 403], [["dev", "--console", "read"], 200]]) {
    const other = await Node.start(...args);
    other.sh("quipu queue create jobs; echo secret | quipu produce jobs");
    const record = "/api/v1/topics/jobs/partitions/0/records/0/value";
    const pages = ["/topics/jobs/records", "/topics/jobs/records/0/0", "/dead-letters/jobs/jobs"];
    for (const path of [...pages, "/api/v1/topics/jobs/records", "/api/v1/topics/jobs/search", record]) {
      assert.equal((await fetch(other.url + path)).status, reads, path);
    }
    assert.equal((await other.request("DELETE", "/topics/jobs")).status, 403);
    const form = new URLSearchParams({ action: "delete-topic", topic: "jobs", confirm: "jobs" });
    assert.equal((await fetch(`${other.url}/change`, { method: "POST", body: form })).status, 403);
    other.process.kill();
  }
  const off = await Node.spawn(["dev", "--console", "off"]);
  await eventually(async () => assert.equal((await fetch(`${off.url}/readyz`)).status, 200));
  assert.equal((await fetch(off.url)).status, 404);
});

test("scripts and styles take at most 80 KB", async () => {
  let bytes = 0;
  for (const name of ["app.css", "app.js", "pages.js", "records.js"]) {
    bytes += (await (await fetch(`${node.url}/static/${name}`)).arrayBuffer()).byteLength;
  }
  assert.ok(bytes > 5000 && bytes <= 80_000, `${bytes}`);
});

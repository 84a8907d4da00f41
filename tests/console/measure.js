// Measures the console against one node. Each time is the median of five runs.

import { execFile } from "node:child_process";
import { readFileSync } from "node:fs";
import { promisify } from "node:util";
import { launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const get = async (path) => {
  const response = await fetch(node.url + path);
  if (!response.ok) throw new Error(`${path}: ${await response.text()}`);
  return response.text();
};
const median = (values) => values.sort((a, b) => a - b)[values.length >> 1];

async function report(name, action) {
  const times = [];
  while (times.length < 5) {
    const start = performance.now();
    await action();
    times.push(performance.now() - start);
  }
  console.log(`${name}: ${median(times).toFixed(0)} ms (at most ${Math.max(...times).toFixed(0)})`);
}

async function search(topic, text, isDone) {
  for (let step = { cursor: "", records: [] }; step.cursor !== null && !isDone(step); ) {
    step = await node.api("GET", `/topics/${topic}/search?text=${text}&cursor=${step.cursor}`);
  }
}

node.sh(`quipu topic create kib --partitions 4; seq -f '%01023.0f' 1000000 | quipu produce kib
  quipu topic create small --partitions 4; seq -f '%099.0f' 10000000 | quipu produce small
  quipu topic create large; seq -s ' ' 150000 | quipu produce large`);
await report("1 M records of 1 KiB, first match 10,000 records back", () => search("kib", "0990000", (it) => it.records.length));
await report("1 M records of 1 KiB, all", () => search("kib", "none", () => false));
await report("10 M records of 100 B, all", () => search("small", "none", () => false));

const browser = await launchBrowser();
const page = await openTab(browser, node);
await report("a value of 1 MB in the browser", () => page.goto("/topics/large/records/0/0"));
await page.goto("about:blank");

async function produceLatency(isSearching) {
  const args = "bench produce --topic latency --records 5000 --rate 1000 --linger-ms 0 --json".split(" ");
  let isRunning = true;
  const running = promisify(execFile)("quipu", args, { env: node.env }).finally(() => (isRunning = false));
  while (isSearching && isRunning) await search("kib", "none", () => !isRunning);
  return JSON.parse((await running).stdout).latency_ms.p99;
}
for (let round = 0; round < 5; round++) {
  console.log("p99 of produce in ms, alone and during a search:", await produceLatency(false), await produceLatency(true));
}

const memory = () => readFileSync(`/proc/${node.process.pid}/status`, "utf8").match(/RssAnon:\s*(.*)/)[1];
for (const n of range(1000, (n) => n)) {
  await node.api("POST", "/topics", { name: `topic-${n}`, partitions: 10 });
  await node.produce(`topic-${n}`, [{ value: "a" }]);
  if (n < 500) await node.api("POST", `/groups/group-${n}/offsets`, { topic: `topic-${n}`, to: "earliest" });
}
console.log("1,000 topics, 10,000 partitions, 500 groups; memory of the node:", memory());
await report("the page of topics, sorted by lag", () => get("/topics?sort=-lag"));
await report("the same in the browser", () => page.goto("/topics?sort=-lag"));
await report("the page of groups", () => get("/groups"));
await report("the overview", () => get("/"));
await report("/metrics", () => get("/metrics"));
console.log("series:", (await get("/metrics")).match(/^[^#]/gm).length);
await browser.close();

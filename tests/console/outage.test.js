// While a node is dead, hung or cut off, the pages name one cause and print no false figure.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { background, checkAccessibility, eventually, freeAddress, launchBrowser, Node, openTab, range } from "./lib.js";

const addresses = () => Promise.all(range(3, freeAddress));
const [advertised, listeners] = [await addresses(), await addresses()];
const routes = advertised.map((it, index) => `${it}=${listeners[index]}`);
const network = background(process.execPath, ["network.js", ...routes], { stdio: ["ignore", "ignore", "inherit", "ipc"] });
network.channel.unref();
const voters = advertised.map((address, index) => `${index + 1}@${address}`).join(",");
const args = (index) => ["server", "--node-id", `${index + 1}`, "--voters", voters, "--advertised-grpc", advertised[index], "--console", "full"];
const [first, , third] = await Promise.all(listeners.map((address, index) => Node.spawn(args(index), address)));
await first.ready();
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, first);
await page.addInitScript(() => localStorage.setItem("updates", "Paused"));

// Node 3 has the only replica of `far` and `hooks`, and of one of the two partitions of `split`.
first.sh(`quipu cluster status --wait 2m
  place() { quipu cluster reassign $1 --partition $2 --replicas $3; }
  for topic in far hooks near; do quipu topic create $topic --partitions 1 --replication-factor 1; done
  quipu topic create split --partitions 2 --replication-factor 1
  place far 0 3; place hooks 0 3; place near 0 1; place split 0 1; place split 1 3
  for queue in far near split; do quipu queue create $queue; done
  quipu topic create everywhere --partitions 1; seq 3 | quipu produce everywhere
  quipu push create hooks --url http://127.0.0.1:9/
  quipu cluster status --wait 2m`);
await first.produce("far", range(900, (n) => ({ value: `${n}` })));
await first.produce("split", range(30, (n) => ({ partition: n < 20 ? 0 : 1, value: `${n}` })));

async function visit(path) {
  assert.equal((await page.goto(path)).status(), 200, path);
  return page.locator("main").innerText();
}

// Returns the cells of a list's column, by the names in its first column.
async function column(path, title) {
  await visit(path);
  const [titles, ...rows] = await page.locator("#list tr").evaluateAll((all) => all.map((row) => [...row.cells].map((it) => it.textContent)));
  return Object.fromEntries(rows.map((row) => [row[0].split(" ")[0], row[titles.indexOf(title)]]));
}

function isWhole() {
  return eventually(async () => {
    assert.deepEqual(await column("/queues", "Waiting"), { far: "900", hooks: "0", near: "0", split: "30" });
    assert.match(await visit("/"), /The cluster is healthy/);
  }, 120_000);
}

async function showsTheOutage() {
  await eventually(async () => {
    await visit("/");
    const problems = await page.locator(".notice.bad:not([hidden])").allInnerTexts();
    assert.equal(problems.length, 1, problems.join("\n"));
    assert.match(problems[0], /^node 3 is unreachable .*start it, or restore the network.*far\/0, hooks\/0, split\/1.*quipu cluster recover/is);
    assert.doesNotMatch(problems[0], /os error|__queue_state|near/);
  });
  await checkAccessibility(page, "the overview");
  assert.deepEqual(await column("/queues", "Waiting"), { far: "unknown", hooks: "unknown", near: "0", split: "at least 20" });
  assert.deepEqual(await column("/topics", "Records"), { everywhere: "3", far: "unknown", hooks: "unknown", near: "0", split: "at least 20" });
  assert.deepEqual(await column("/subscriptions", "State"), { hooks: "unknown" });
  assert.doesNotMatch(await visit("/dead-letters"), /There are no/);
  const queue = await visit("/queues/far/far");
  assert.match(queue, /Node 3 does not respond.*Waiting\s+unknown.*The settings are unknown/s);
  assert.doesNotMatch(queue, /Node [12]|may have taken effect|There are no/);
  const status = first.sh("quipu cluster status 2>&1 || true");
  assert.match(status, /^node 3 is unreachable .*\n(  .*\n)*  the quorum is lost without it.*far\/0, hooks\/0, split\/1/m);
  assert.match(status, /not healthy: 1 problem/);
  const { items } = await first.api("GET", "/queues?sort=name");
  assert.deepEqual(items.map((it) => it.is_complete), [false, false, true, false]);
}

test("a cut between nodes is one problem on the side of the majority", async () => {
  await isWhole();
  network.send({ pid: third.process.pid, target: third.grpc });
  await showsTheOutage();
});

test("the node that is cut off prints no figure of the others", async () => {
  const tab = await openTab(browser, third);
  await tab.goto("/");
  const overview = await tab.locator("main").innerText();
  assert.match(overview, /node 1 is unreachable.*the metadata.*node 2 is unreachable/is);
  await tab.goto("/queues");
  assert.match(await tab.getByRole("row", { name: /^near/ }).innerText(), /^near\s+near(\s+unknown){8}$/);
  await tab.goto("/topics/far/records");
  await tab.getByText("Found 100").waitFor();
  assert.equal(await tab.getByText("No quorum confirms").count(), 0);
  await tab.goto("/topics/everywhere/records");
  await tab.getByText("No quorum confirms the end of this topic").waitFor();
  await tab.getByRole("button", { name: "Follow new records" }).click();
  await tab.getByText("Following. Newer matches may be missing.").waitFor();
  const review = await tab.request.post("/change", { form: { action: "create-topic", topic: "new" } });
  assert.match(await review.text(), /without a quorum: start the nodes \[1, 2\]/);
  await tab.close();
  network.send({});
  await isWhole();
});

test("a hung node is one problem", async () => {
  third.process.kill("SIGSTOP");
  await showsTheOutage();
  third.process.kill("SIGCONT");
  await isWhole();
});

test("a dead node is one problem", async () => {
  third.process.kill("SIGKILL");
  await showsTheOutage();
  assert.doesNotMatch(await visit("/nodes"), /are rebuilt in/);
  const review = await page.request.post("/change", { form: { action: "delete-records", topic: "split", before: "latest" } });
  assert.match(await review.text(), /partition 1 is unavailable: .* start node 3/);
  for (const path of ["/dead-letters/far/far", "/topics/split/records"]) {
    assert.equal((await page.goto(path)).status(), 503, path);
    // The last attempt has asked either the dead node, or another one about it.
    assert.deepEqual((await page.locator("main").innerText()).match(/127\.0\.0\.1:\d+/g), [advertised[2]], path);
  }
  await page.getByLabel("Partition", { exact: true }).fill("0");
  await page.getByRole("button", { name: "Search" }).click();
  await page.getByText("Found 20").waitFor();
});

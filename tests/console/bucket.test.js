// The page and the route of the bucket, from a cluster without one to an outage.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdirSync, renameSync } from "node:fs";
import http2 from "node:http2";
import { after, test } from "node:test";
import { checkAccessibility, eventually, freeAddress, launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const directory = `${node.directory}/<img src=x onerror=alert(1)>`;
const browser = await launchBrowser();
after(() => browser.close());
// The tests do not reload this page: its updates must follow each change.
const page = await openTab(browser, node);
await page.goto("/bucket");

const figure = (name) => page.locator(".figures > div", { hasText: name }).locator("dd").innerText();
const bucket = (query = "") => node.api("GET", `/bucket${query}`);
const records = range(100, (n) => ({ value: `${n}`.padEnd(1000, "x") }));

test("a cluster without a bucket gets the command that sets one", async () => {
  assert.match(await page.locator("#bucket").innerText(), /^This cluster has no bucket.*quipu\.bucket\.url=URL$/);
  const { url, restore_point_age_seconds, points, problems } = await bucket();
  assert.deepEqual([url, restore_point_age_seconds, points, problems], [null, null, [], []]);
});

test("a restore point moves the upload lag into the bucket", async () => {
  mkdirSync(directory);
  node.sh(`quipu cluster config --set 'quipu.bucket.url=${directory}' --set quipu.restore.interval.ms=1h`);
  await eventually(async () => assert.equal((await bucket()).points.length, 1));
  node.sh("quipu topic create orders; quipu topic create empty");
  await node.produce("orders", records);
  const waiting = await bucket("?q=orders");
  const [{ pending_bytes, bucket_bytes }] = waiting.topics.items;
  assert.deepEqual([waiting.url, waiting.topics.total, bucket_bytes], [directory, 1, 0]);
  assert.ok(pending_bytes > 0 && waiting.pending_bytes >= pending_bytes);
  await eventually(async () => assert.match(await figure("Upload lag"), /^[1-9]/));

  const before = Date.now();
  node.sh("quipu remote save");
  const saved = await bucket();
  const [largest] = saved.topics.items;
  assert.deepEqual([largest.name, largest.pending_bytes, largest.objects, saved.points.length], ["orders", 0, 1, 2]);
  assert.ok(largest.bucket_bytes > 0 && largest.local_bytes > 0 && saved.bucket_bytes >= largest.bucket_bytes);
  assert.ok(saved.restore_point_age_seconds <= (Date.now() - before) / 1000 + 1);
  await page.getByRole("row", { name: /^orders [1-9].*B [1-9].*B 1 0 B 0$/ }).waitFor();
  assert.match(await figure("Last restore point"), /^\d+ s ago$/);
  assert.ok((await page.locator(".fields").innerText()).includes(directory));
  assert.equal((await node.request("GET", "/bucket?sort=color")).status, 400);
});

test("no topic has a broken link, and the page is accessible", async () => {
  node.sh("quipu queue create jobs; quipu consume orders --group billing --count 1");
  for (const [colorScheme, width] of [["light", 1280], ["dark", 360]]) {
    const tab = await openTab(browser, node, { colorScheme, viewport: { width, height: 800 } });
    await tab.addInitScript(() => localStorage.setItem("updates", "Paused"));
    await tab.goto("/bucket");
    await checkAccessibility(tab, `${width} px`);
    const links = await tab.locator("td a").evaluateAll((links) => links.map((it) => it.href));
    assert.ok(links.some((link) => link.endsWith("/jobs")));
    await tab.getByRole("row", { name: /^__queue_state/ }).waitFor();
    for (const link of links) assert.equal((await fetch(link)).status, 200, link);
    await tab.close();
  }
});

test("an outage appears on the page, in the overview and in the API", async () => {
  renameSync(directory, `${node.directory}/unmounted`);
  await page.locator("#bucket .notice.bad", { hasText: directory }).waitFor();
  assert.match((await bucket()).problems[0], /^node 1: /);
  const [problem] = (await node.api("GET", "/cluster")).problems;
  assert.deepEqual([problem.kind, problem.node], ["PROBLEM_KIND_UNSPECIFIED", 1]);
  const overview = await openTab(browser, node);
  await overview.goto("/");
  await overview.getByText(`Node 1: ${problem.message}`).waitFor();
  assert.equal(await overview.getByText("The cluster is healthy").count(), 0);

  renameSync(`${node.directory}/unmounted`, directory);
  await overview.getByText("The cluster is healthy").waitFor();
  await page.locator("#bucket .notice.bad").waitFor({ state: "detached" });
  assert.deepEqual(overview.problems, []);
  await overview.close();
});

test("notes name a read-only bucket and paused deliveries", async () => {
  node.sh("quipu cluster config --set quipu.bucket.read.only=true --set quipu.delivery.paused=true");
  await page.getByText("The cluster only reads the bucket").waitFor();
  await page.getByText("schedules and push subscriptions are paused").waitFor();
  const { read_only, notes } = await bucket();
  assert.deepEqual([read_only, notes.length], [true, 1]);
  assert.deepEqual([page.problems, await page.locator("#stale").isVisible()], [[], false]);
});

test("a node of an older release leaves a notice", async (t) => {
  // The proxy has the node's advertised address, and lacks the call as such a release does.
  const [grpc, advertised] = [await freeAddress(), await freeAddress()];
  const proxy = http2.createServer().on("stream", (stream, headers) => {
    stream.on("error", () => {});
    if (headers[":path"].endsWith("/DescribeBucket")) {
      return stream.respond({ "content-type": "application/grpc", "grpc-status": "12" }, { endStream: true });
    }
    const upstream = http2.connect(`http://${grpc}`).on("error", () => {});
    const call = upstream.request(headers).on("error", () => stream.destroy());
    let trailers = {};
    call.on("trailers", (received) => (trailers = received));
    call.on("response", (response) => stream.destroyed || stream.respond(response, { waitForTrailers: true }));
    stream.on("wantTrailers", () => stream.sendTrailers(trailers)).on("close", () => upstream.destroy());
    stream.pipe(call).pipe(stream);
  });
  await once(proxy.listen(advertised.split(":")[1], "127.0.0.1"), "listening");
  const older = await Node.spawn(["dev", "--advertised-grpc", advertised], grpc);
  t.after(() => {
    older.process.kill("SIGKILL");
    proxy.close();
  });
  await older.ready();
  const response = await fetch(`${older.url}/bucket`);
  assert.equal(response.status, 200);
  assert.match(await response.text(), /is not available: .*does not support this call/);
  assert.equal((await older.request("GET", "/bucket")).status, 502);
});

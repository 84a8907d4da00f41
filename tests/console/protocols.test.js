// The pages of topics that belong to Redis streams, AMQP queues and schedules, and of schemas.

import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import net from "node:net";
import { text as readAll } from "node:stream/consumers";
import { after, test } from "node:test";
import { checkAccessibility, eventually, freeAddress, launchBrowser, Node, openTab } from "./lib.js";

const redisAddress = await freeAddress();
const schemaAddress = await freeAddress();
const node = await Node.start("dev", "--schema-listen", schemaAddress, "--redis-listen", redisAddress, "--amqp-listen", "127.0.0.1:0");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node, { viewport: { width: 1366, height: 768 } });

const text = (selector) => page.locator(selector).first().innerText();
const follow = (name) => Promise.all([page.waitForEvent("load"), page.getByRole("link", { name }).first().click()]);

// Opens a page until it has a row, because the figures of groups take a moment.
function openWithRow(path) {
  return eventually(async () => {
    await page.goto(path);
    assert.notEqual(await page.locator("tbody tr").count(), 0, path);
  }, 30_000);
}

async function redis(command) {
  const [host, port] = redisAddress.split(":");
  const encode = (words) => `*${words.length}\r\n${words.map((it) => `$${it.length}\r\n${it}\r\n`).join("")}`;
  const socket = net.connect(Number(port), host);
  socket.write(encode(command.split(" ")) + encode(["QUIT"]));
  assert.doesNotMatch(await readAll(socket), /^-/);
}

async function checkLinks(path) {
  await page.goto(path);
  for (const href of await page.locator("main a[href^='/']").evaluateAll((links) => links.map((it) => it.href))) {
    assert.equal((await page.request.get(href)).status(), 200, `${href} on ${path}`);
  }
}

test("the key of a Redis stream leads to its entries and its groups", async () => {
  await redis("XADD events:signup * name ada");
  await redis("XGROUP CREATE events:signup mailer 0");
  await openWithRow("/topics?q=events:signup");
  assert.match(await text("tbody tr"), /Redis stream "events:signup"/);
  await page.goto("/topics/events:signup/records");
  assert.match(await text("tbody tr"), /"name":\s*"ada"/);

  await openWithRow("/groups?q=events:signup");
  assert.match(await text("tbody tr"), /mailer.*Redis stream "events:signup"/s);
  await follow("mailer");
  await follow("Redis stream events:signup");
  assert.match(await text("main"), /Used by: Redis stream "events:signup"/);
});

test("a subject shows what its latest version has changed", async () => {
  for (const type of ["int", "long"]) {
    const schema = JSON.stringify({ type: "record", name: "Order", fields: [{ name: "id", type }] });
    const response = await page.request.post(`http://${schemaAddress}/subjects/orders-value/versions`, { data: { schema } });
    assert.equal(response.status(), 200);
  }
  await page.goto("/schemas");
  await checkAccessibility(page);
  await follow("orders-value");
  assert.match(await text("del"), /"type": "int"/);
  assert.match(await text("ins"), /"type": "long"/);
  await checkAccessibility(page);
});

test("an AMQP queue shows its name, fits the screen and says where its dead letters go", async () => {
  const queue = (name, args) => ({ name, vhost: "/", durable: true, auto_delete: false, arguments: args });
  const definitions = {
    exchanges: [{ ...queue("failed", {}), type: "fanout", internal: false }],
    queues: [queue("billing:invoices", { "x-dead-letter-exchange": "failed" }), queue("billing:reminders", {})],
  };
  writeFileSync(`${node.directory}/definitions.json`, JSON.stringify(definitions));
  node.sh(`quipu amqp import ${node.directory}/definitions.json`);
  for (const name of ["billing:invoices", "billing:reminders"]) {
    for (const path of ["/topics", "/amqp", "/queues"].map((it) => `${it}?view=queues&q=${name}`)) {
      await openWithRow(path);
      // The page of AMQP has no search.
      const row = await page.locator("tbody tr", { hasText: name }).first().innerText();
      assert.ok(!/[0-9a-f]{32}/.test(row), `${path}: ${row}`);
      assert.ok(await page.locator("table").first().evaluate((it) => it.getBoundingClientRect().right <= innerWidth), path);
    }
    await Promise.all([page.waitForEvent("load"), page.locator("tbody a[href^='/dead-letters/']").click()]);
    assert.match(await text("main"), /routes its dead letters to other queues/);
    await checkAccessibility(page, `the dead letters of ${name}`);
  }
});

test("the topic of scheduled records has no link that is refused", async () => {
  node.sh("quipu topic create mails; quipu schedule create mails hello --cron '0 9 29 2 *' --name leap-day");
  const [{ name }] = (await node.api("GET", "/topics?q=__scheduled")).items;
  for (const end of ["", "/partitions"]) await checkLinks(`/topics/${name}${end}`);
});

test("the size of a tiered topic says that it omits the bucket", async () => {
  mkdirSync(`${node.directory}/bucket`);
  node.sh(`quipu cluster config --set quipu.bucket.url=${node.directory}/bucket`);
  node.sh("quipu topic create archive --config remote.storage.enable=true");
  await page.goto("/topics/archive");
  assert.match(await text("main"), /On disk.*omits records that are only in the bucket/s);
  await page.goto("/topics");
  assert.match(await text("thead"), /On disk/);
});

test("the example of a quota is marked as one", async () => {
  await page.goto("/clients");
  assert.match(await text("main"), /No quota limits.*For example.*quipu quota set/s);
});

test("each page names the release", async () => {
  await page.goto("/");
  assert.equal(await text("#release"), node.sh("quipu --version").trim().replace("quipu", "Quipu"));
  assert.deepEqual(page.problems, []);
});

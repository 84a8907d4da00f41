// The console writes what it reads, and its downloads have all matches.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, test } from "node:test";
import { checkAccessibility, eventually, launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node);
const schema = (...fields) => JSON.stringify({ type: "record", name: "Order", fields: [{ name: "cents", type: "long" }, ...fields] });
const text = (selector) => page.locator(selector).first().innerText();
const press = (name) => Promise.all([page.waitForEvent("load"), page.getByRole("button", { name, exact: true }).click()]);
const stored = async (topic) => (await node.api("GET", `/topics/${topic}/records`)).records;

// Fills in a form, and opens its confirmation.
async function fill(path, title, fields) {
  await page.goto(path);
  await page.getByText(title, { exact: true }).click();
  for (const [label, value] of Object.entries(fields)) {
    await (value === true ? page.getByLabel(label).check() : page.getByLabel(label).fill(value));
  }
  await checkAccessibility(page, title);
}

async function review(path, title, fields) {
  await fill(path, title, fields);
  await press("Review");
  await checkAccessibility(page, `the review of ${title}`);
}

async function apply() {
  const command = await text(".command");
  await press("Apply");
  await page.locator(".notice.good").waitFor();
  return command;
}

test("a schema is checked before it is registered", async () => {
  await review("/schemas", "Check or register a schema", { "Subject, such as": "orders-value", "Schema text": schema() });
  assert.match(await text(".notice:not([hidden])"), /compatible/);
  node.sh(await apply());
  const required = { "Schema text": schema({ name: "city", type: "string" }) };
  await fill("/schemas?subject=orders-value", "Check or register a new version", required);
  await page.getByRole("button", { name: "Review" }).click();
  assert.match(await text("form [role=alert]"), /refuses the schema.*city/);
  assert.equal((await page.goto("/schemas?subject=orders-value&version=2")).status(), 404);
});

test("the form encodes, and its command stores the same record", async () => {
  node.sh(`quipu topic create orders --partitions 1; echo '"string"' | quipu schema register orders-key /dev/stdin --format avro`);
  const fields = { "Record key": "ada", "Record value": '{"cents": 5}', "Record headers": "via: web\nat: 10:00" };
  await review("/topics/orders/records", "Produce a record", fields);
  assert.match(await text("main"), /value is encoded with version 1 of orders-value/);
  node.sh(await apply());
  for (const record of await stored("orders")) {
    assert.deepEqual([record.key, record.value], ["\0\0\0\0\x02\x06ada", "\0\0\0\0\x01\n"]);
    assert.deepEqual(record.headers, [{ key: "via", value: "web" }, { key: "at", value: "10:00" }]);
  }
  await fill("/topics/orders/records", "Produce a record", { "Record value": '{"cent": 5}' });
  await page.getByRole("button", { name: "Review" }).click();
  assert.match(await text("form [role=alert]"), /nothing was stored.*cent/);
  await checkAccessibility(page, "a refusal in a form");
  assert.equal((await stored("orders")).length, 2);
});

test("a record has its true bytes, and is edited with its own schema", async () => {
  node.sh("cat | quipu schema register orders-value /dev/stdin --format avro", schema({ name: "city", type: "string", default: "" }));
  await page.goto("/topics/orders/records/0/0?view=hex");
  assert.match(await text("main"), /version 1 of orders-value.*6 B.*00 00 00 00 01 0a/s);
  await review("/topics/orders/records/0/0", "Edit and send again", { "Record value": '{"cents": 6}' });
  await apply();
  await review("/topics/orders/records/0/0", "Edit and send again", { Tombstone: true });
  await apply();
  const [first, , edited, tombstone] = await stored("orders");
  assert.deepEqual([edited.key, edited.value, edited.headers], [first.key, "\0\0\0\0\x01\f", first.headers]);
  assert.deepEqual([tombstone.key, tombstone.value], [first.key, null]);
});

test("a record without a schema stands out", async () => {
  await review("/topics/orders/records", "Produce a record", { "Record value": '{"cents": 7}', "Store as typed": true });
  assert.match(await text("main"), /Consumers that expect a schema fail/);
  await apply();
  await page.goto("/topics/orders/records");
  assert.equal(await page.getByText("no schema", { exact: true }).count(), 1);
  await page.goto("/topics/orders/records/0/4");
  assert.match(await text(".notice.bad:not([hidden])"), /names no known schema/);
});

test("the API encodes all records or none, and a download has each match in full", async () => {
  node.sh("quipu topic create large --partitions 3");
  const city = "x".repeat(3000);
  const send = (query, values) => node.request("POST", `/topics/large/records?${query}`, JSON.stringify(values.map((value) => ({ key: `=${value.cents}`, value }))));
  assert.equal((await send("encode=true", [{ cents: 1 }])).status, 400);
  assert.equal((await send("subject=orders-value", [{ cents: 1 }])).status, 400);
  assert.equal((await send("encode=true&subject=orders-value", [{ cents: 1 }, { cents: "a" }])).status, 400);
  assert.equal((await node.request("POST", "/topics/large/value?encode=yes", { cents: 1 })).status, 400);
  assert.deepEqual(await stored("large"), []);
  for (let part = 0; part < 12; part++) {
    assert.equal((await send("encode=true&subject=orders-value", range(500, (n) => ({ cents: part * 500 + n, city })))).status, 200);
  }
  await page.goto("/topics/large/records");
  await page.getByLabel("Where", { exact: true }).fill("cents>=100 and cents<5900");
  await press("Search");
  await page.getByText("The search is not complete.").waitFor();
  async function download(format) {
    const [file] = await Promise.all([page.waitForEvent("download"), page.getByText(`Download all as ${format}`).click()]);
    return readFileSync(await file.path(), "utf8").trimEnd().split("\n");
  }
  const values = (await download("JSON")).map((it) => JSON.parse(JSON.parse(it).value));
  assert.deepEqual(values.sort((a, b) => a.cents - b.cents), range(5800, (n) => ({ cents: n + 100, city })));
  assert.equal((await download("CSV")).filter((it) => it.includes(`,"'=`)).length, 5800);
});

test("one partition is reset, and a topic is emptied after its name is typed", async () => {
  node.sh("quipu topic create logs --partitions 2; quipu group reset-offsets reader --topic logs --to earliest");
  await node.produce("logs", range(10, (n) => ({ partition: n % 2, value: "line" })));
  await eventually(() => node.api("GET", "/groups/reader"));
  await review("/groups/reader", "Reset offsets", { Topic: "logs", "Only in partition": "1", "To:": "3" });
  node.sh(await apply());
  assert.equal(node.sh("quipu consume logs --group reader --format raw"), "line\n".repeat(7));
  await review("/topics/logs/records", "Delete records", { "Up to": "latest" });
  assert.match(await text(".notice:not([hidden])"), /loses 10 record\(s\) .*, and keeps 0/);
  await page.getByLabel("to confirm").fill("logs");
  node.sh(`${await apply()} --dry-run`);
  assert.deepEqual(await stored("logs"), []);
});

// Every page in a browser, with payloads that have broken other consoles.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { background, checkAccessibility, eventually, launchBrowser, Node, openTab, range } from "./lib.js";

const SCRIPT = "<script>alert(1)</script><img src=x onerror=alert(2)>";
const ODD_GROUP = "a/b ?#%<i>'";
const TRACE = "4bf92f3577b34da6a3ce929d0e0e4736";

const node = await Node.start("dev", "--trace-url", "http://traces.example/{id}");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node);

node.sh("quipu topic create orders --partitions 3");
node.sh("quipu topic create odd --config max.message.bytes=25MiB --config message.timestamp.after.max.ms=9223372036854775807");
const hourAgo = Date.now() - 3_600_000;
await node.produce("orders", range(300, (n) => ({ partition: n % 3, timestamp: hourAgo + n * 12_000, value: `order ${n}` })));
for (const [group, to] of [["shipping", "-5"], ["billing", "earliest"], [ODD_GROUP, "latest"]]) {
  await node.api("POST", `/groups/${encodeURIComponent(group)}/offsets`, { topic: "orders", to });
}
const twice = [{ key: "h", value: "one" }, { key: "h", value: SCRIPT }, { key: "traceparent", value: `00-${TRACE}-00f067aa0ba902b7-01` }];
await node.produce("odd", [
  { value: '{"id":9223372036854775807}' },
  { key: SCRIPT, value: SCRIPT, headers: twice },
  { value_base64: "/wD+" },
  { key: "empty", value: "" },
  { key: "tombstone", value: null, offset: 0, timestamp: 9_000_000_000_000_000 },
]);
node.sh("quipu produce odd", `${"x".repeat(20_000_000)}\n`);
node.sh("quipu queue create jobs; quipu queue send jobs", "resize 1.png\nresize 2.png\nresize 3.png\n");
node.sh("quipu queue receive jobs --count 3 --action reject");
background("quipu", ["consume", "orders", "--group", "audit", "--follow"], { env: node.env });
await eventually(async () => assert.equal((await node.api("GET", "/queues")).items[0].dead_letters, 3));
await eventually(() => node.api("GET", "/groups/audit"));

const text = (selector) => page.locator(selector).first().innerText();
const click = (role, name) => page.getByRole(role, { name, exact: true }).first().click();

// Uses a link or a button with the keyboard alone.
async function tabTo(name) {
  for (let presses = 0; presses < 100; presses++) {
    await page.keyboard.press("Tab");
    if (await page.evaluate((name) => document.activeElement.textContent === name, name)) {
      return Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
    }
  }
  assert.fail(`the keyboard does not reach ${name}`);
}

// Confirms a change, and returns the command that its page has shown.
async function apply(typed) {
  const command = await text(".command");
  if (typed) await page.getByLabel("to confirm").fill(typed);
  await click("button", "Apply");
  await page.locator(".notice.good").waitFor();
  return command;
}

for (const [colorScheme, width] of [["light", 1280], ["dark", 360]]) {
  test(`every page is accessible and free of errors: ${colorScheme}, ${width} px`, async () => {
    const tab = await openTab(browser, node, { colorScheme, viewport: { width, height: 800 } });
    // An update would replace elements while axe checks them.
    await tab.addInitScript(() => localStorage.setItem("updates", "Paused"));
    const topic = ["", "/records", "/records?from=@-30m", "/partitions", "/schedules", "/settings"].map((end) => `/topics/orders${end}`);
    const records = ["", "/0/1", "/0/2"].map((end) => `/topics/odd/records${end}`);
    const queues = ["/queues", "/subscriptions", "/queues/jobs/jobs", "/dead-letters", "/dead-letters/jobs/jobs"];
    const others = ["/groups", "/groups/audit", "/transactions", "/clients", "/users", "/nodes", "/nodes/1?range=24h", "/bucket", "/mirrors", "/keyspace", "/amqp", "/amqp?view=bindings"];
    for (const path of ["/", "/topics", ...topic, ...records, ...queues, ...others]) {
      assert.equal((await tab.goto(path)).status(), 200, path);
      await checkAccessibility(tab, path);
    }
    await tab.goto("/topics/orders/settings");
    await Promise.all([tab.waitForEvent("load"), tab.getByText("Delete the topic").click()]);
    await checkAccessibility(tab, "the confirmation");
    assert.deepEqual(tab.problems, []);
    assert.equal((await tab.goto("/topics/missing")).status(), 404);
    await checkAccessibility(tab, "the error page");
    await tab.close();
  });
}

test("payloads appear as text, with exact numbers", async () => {
  const list = await page.goto("/topics/odd/records");
  assert.ok((await list.body()).length < 100_000);
  await eventually(async () => {
    const table = await text("table");
    for (const part of ["9223372036854775807", SCRIPT, "\\xff", "empty", "null", "xxx…"]) assert.ok(table.includes(part), part);
  });
  await page.goto("/topics/odd/records/0/0");
  assert.equal(await text("#value"), '{\n  "id": 9223372036854775807\n}');
  await click("link", "Next");
  await page.waitForURL("**/0/1");
  assert.equal(await text("#value"), SCRIPT);
  assert.equal(await page.getByRole("cell", { name: "h", exact: true }).count(), 2);
  assert.equal(await page.getByRole("link", { name: TRACE }).getAttribute("href"), `http://traces.example/${TRACE}`);
  await page.goto("/topics/odd/records/0/2");
  assert.match(await text("#value"), /^000000 {2}ff 00 fe/);
  assert.ok((await (await page.goto("/topics/odd/records/0/5")).body()).length < 100_000);
  await page.goto("/groups");
  await click("link", ODD_GROUP);
  await page.getByRole("heading", { name: `Group ${ODD_GROUP}` }).waitFor();
  assert.deepEqual(page.problems, []);
});

test("the keyboard leads to the slowest group and its next record", async () => {
  await page.goto("/");
  assert.match(await text("[aria-label='Slowest groups'] tbody tr"), /^billing\s+orders\s+6\d min\s+300/);
  await tabTo("billing");
  await tabTo("0");
  assert.equal(await text("#value"), "order 0");
});

test("records are read forwards from a time, in the order of their times", async () => {
  const from = `@${new Date(hourAgo + 100 * 12_000).toISOString()}`;
  await page.goto("/topics/orders/records");
  await page.getByLabel("From offset").fill(from);
  await Promise.all([page.waitForEvent("load"), click("button", "Search")]);
  assert.match(await text("tbody tr"), /order 100$/);
  const values = [];
  for (let cursor = ""; cursor !== null; ) {
    const step = await node.api("GET", `/topics/orders/search?from=${from}&cursor=${cursor}`);
    values.push(...step.records.map((it) => it.value));
    cursor = step.cursor;
  }
  assert.deepEqual(values, range(200, (n) => `order ${n + 100}`));
});

test("a queue lists its consumers, and subscriptions and schedules have pages", async () => {
  node.sh("quipu queue create mails; quipu queue send mails", "a\nb\n");
  node.sh("quipu queue receive mails --count 2");
  await page.goto("/queues/mails/mails");
  await page.getByRole("row", { name: /empty\s+127\.0\.0\.1\s+0\.\d/ }).waitFor();
  node.sh("quipu topic create hooks; quipu push create hooks --url http://127.0.0.1:9/token-in-path");
  await page.goto("/subscriptions");
  // The state is unknown until the first measurement of the new queue.
  await page.getByRole("row", { name: /hooks\s+http:\/\/127\.0\.0\.1:9\s+active/ }).waitFor();
  node.sh("quipu schedule create mails hello --cron '0 9 29 2 *' --name leap-day");
  await page.goto("/topics/mails/schedules");
  assert.match(await text("tbody tr"), /leap-day\s+0 9 29 2 \*/);
});

test("a dead letter shows its cause and can be sent back", async () => {
  await page.goto("/");
  await tabTo("Dead letters");
  await tabTo("jobs");
  assert.match(await text("tbody tr"), /rejected.*resize 1\.png/s);
  await page.getByLabel("Select 0:1").check();
  await click("button", "Send back the selected…");
  assert.equal(await apply(), "quipu dlq redrive jobs --group jobs --partition 0 --from 1 --to 2");
  assert.match(node.sh("quipu queue receive jobs --count 1"), /resize 2\.png/);
  await tabTo("Continue");
  assert.equal(await page.locator("tbody tr").count(), 2);
  await click("button", "Send back all…");
  assert.equal(node.sh(await text(".command")), "sent back: 2\n");
});

test("a reset shows a preview and changes nothing before it is applied", async () => {
  const lag = async () => (await node.api("GET", "/groups?q=shipping")).items[0].lag;
  await page.goto("/groups/shipping");
  await page.getByText("Reset offsets").click();
  await page.getByLabel("To:").fill("-20");
  await click("button", "Review");
  await page.getByRole("row", { name: "2 95 80" }).waitFor();
  assert.equal(await lag(), 15);
  node.sh(`${await apply()} --dry-run`);
  await eventually(async () => assert.equal(await lag(), 60));
});

test("changes of a topic do the same as their commands", async () => {
  async function change(path, title, fields) {
    await page.goto(path);
    await page.getByText(title, { exact: true }).click();
    for (const [label, value] of Object.entries(fields)) await page.getByLabel(label).fill(value);
    await click("button", "Review");
    return apply();
  }
  await change("/topics", "Create a topic", { "Topic name": "notes" });
  const value = "it's \"$HOME\"\nand \\n more";
  node.sh(await change("/topics/notes/records", "Produce a record", { "Record key": "k", "Record value": value }));
  await page.reload();
  node.sh(await change("/topics/odd/records/0/2", "Copy to a topic", { "Target topic": "notes" }));
  const { records } = await node.api("GET", "/topics/notes/records");
  assert.deepEqual(records.map((it) => it.value ?? it.value_base64), [value, value, "/wD+", "/wD+"]);

  await page.goto("/topics/notes/settings");
  await page.getByText("Change a setting").click();
  await page.getByRole("combobox").selectOption("retention.ms");
  await page.getByLabel("Value, such as").fill("1h");
  await click("button", "Review");
  node.sh(await apply());
  assert.equal((await node.api("GET", "/topics/notes")).config["retention.ms"], "3600000");

  const form = { action: "delete-topic", topic: "notes", confirm: "true" };
  assert.equal((await page.request.post("/change", { form })).status(), 400);
  await page.goto("/topics/notes/settings");
  await click("button", "Delete the topic…");
  await apply("notes");
  assert.equal((await node.request("GET", "/topics/notes")).status, 404);
});

test("a confirmation does not apply to a topic that was created again", async () => {
  node.sh("quipu topic create twice");
  await page.goto("/topics/twice/settings");
  await click("button", "Delete the topic…");
  await page.getByLabel("This cannot be undone").fill("twice");
  const form = await page.locator("main form").evaluate((it) => Object.fromEntries(new FormData(it)));
  node.sh("quipu topic delete twice; quipu topic create twice; echo kept | quipu produce twice");
  const response = await page.request.post("/change", { form });
  assert.match(await response.text(), /twice was deleted and created again after the plan was made, and is left as it is/);
  assert.equal(node.sh("quipu consume twice --format raw"), "kept\n");
  node.sh("quipu topic delete twice");
});

test("a search finds an old record, and the tail shows new ones after a pause", async () => {
  node.sh("quipu topic create long; (echo needle; seq 200000) | quipu produce long");
  await page.goto("/topics/long/records");
  await page.getByLabel("Contains").fill("needle");
  await click("button", "Search");
  await page.getByText("Found 1 in 200,001 offsets; none remain.").waitFor();
  await click("button", "Follow new records");
  await node.produce("long", [{ value: "hay" }, { value: "needle 2" }]);
  await page.getByText("needle 2").waitFor();
  await click("button", "Pause");
  await node.produce("long", range(250, (n) => ({ value: `needle ${n + 3}` })));
  await click("button", "Follow new records");
  await page.getByText("needle 252").waitFor();
  await click("button", "Pause");
  const leftOut = Number((await text("#progress")).match(/Paused.*too fast: (\d+)/)[1]);
  assert.match(await text("tbody tr"), /needle 252/);
  const shown = (await page.locator("tbody tr").count()) - 2;
  assert.ok(shown <= 100 && shown + leftOut === 250, `${shown} shown, ${leftOut} left out`);
});

test("the tail counts the rows that it removes, and the records that were deleted in a pause", async () => {
  node.sh("quipu topic create tail");
  await page.goto("/topics/tail/records");
  await click("button", "Follow new records");
  for (let round = 0; round < 6; round++) {
    await node.produce("tail", range(90, (n) => ({ value: `match ${round}-${n}.` })));
    await page.getByText(`match ${round}-89.`).waitFor();
  }
  await click("button", "Pause");
  assert.match(await text("#progress"), /^Paused. Older matches removed from the table: 40\. Search again/);
  node.sh("seq 20 | quipu produce tail; quipu topic delete-records tail --partition 0 --before 550 --yes");
  await click("button", "Follow new records");
  await page.getByText("Offsets deleted before they were read: 10.").waitFor();
  node.sh("quipu topic delete tail --yes");
  await page.getByText(/^Stopped: /).waitFor();
});

test("a search that is probably mistyped gets an error, and a printed time is a position", async () => {
  node.sh("quipu topic create typed --config retention.ms=-1");
  await node.produce("typed", [1, 2].map((day) => ({ value: `day ${day}`, timestamp: Date.UTC(2026, 0, day) })));
  for (const [query, advice] of [
    [{ where: "customer.id=c042, amount>500" }, /join conditions with `and`/],
    [{ from: "@2026-01-02", before: "@2026-01-01" }, /exchange them/],
    [{ from: "1767225600000" }, /write a time as @1767225600000/],
    [{ before: "1767225600000" }, /write a time as @1767225600000/],
    [{ from: "2", before: "1" }, /exchange them/],
  ]) {
    await page.goto(`/topics/typed/records?${new URLSearchParams(query)}`);
    assert.match(await page.getByRole("alert").innerText(), advice);
  }
  for (const from of ["2026-01-02 00:00:00.000 UTC", "@2026-01-02 05:30:00.000 +05:30"]) {
    await page.goto(`/topics/typed/records?${new URLSearchParams({ from })}`);
    assert.deepEqual(await page.locator("td.value").allInnerTexts(), ["day 2"]);
  }
  node.sh("quipu topic delete typed --yes");
});

test("a refusal appears in its form, which keeps what was typed", async () => {
  await page.goto("/topics/orders/records");
  await page.getByText("Produce a record").click();
  await page.getByLabel("Record value").fill("a long text");
  await page.getByLabel("Record headers").fill("no colon");
  await click("button", "Review");
  await page.locator("form [role=alert]").waitFor();
  assert.equal(await page.getByLabel("Record value").inputValue(), "a long text");
  await page.getByLabel("Record headers").fill("with: colon");
  await click("button", "Review");
  await page.getByRole("button", { name: "Apply" }).waitFor();
});

test("a page updates beside an open table, and says when a selection holds it back", async () => {
  await page.goto("/");
  await page.locator("figure summary").first().click();
  const topics = () => text(".figures dd");
  const before = Number(await topics());
  node.sh("quipu topic create one-more");
  await eventually(async () => assert.ok(Number(await topics()) > before));
  assert.equal(await page.locator("figure details[open]").count(), 1);
  await page.locator(".figures dd").first().selectText();
  await page.getByText("A part of this page does not update").waitFor();
  node.sh("quipu topic delete one-more --yes");
});

test("a long name leaves the figures of its row in view", async () => {
  const name = "n".repeat(200);
  node.sh(`quipu topic create ${name}`);
  await page.goto("/topics?q=nnn");
  assert.ok(await page.locator(".scroll").evaluate((it) => it.scrollWidth <= it.clientWidth));
  node.sh(`quipu topic delete ${name} --yes; quipu queue create ${name.slice(90)}`);
  await eventually(async () => {
    await page.goto("/queues?q=nnn");
    assert.equal(await page.locator("tbody tr").count(), 1);
  });
  assert.ok(await page.locator(".scroll").evaluate((it) => it.scrollWidth <= it.clientWidth));
});

test("times can be shown in the local zone", async () => {
  await node.produce("odd", [{ value: "dated", timestamp: Date.parse("2027-01-01T00:00:00Z") }]);
  const tab = await openTab(browser, node, { timezoneId: "Asia/Kolkata" });
  await tab.goto("/topics/odd/records/0/6");
  assert.equal(await tab.locator("time").innerText(), "2027-01-01 00:00:00.000 UTC");
  await tab.getByRole("button", { name: "Time: UTC" }).click();
  assert.equal(await tab.locator("time").innerText(), "2027-01-01 05:30:00.000 +05:30");
});

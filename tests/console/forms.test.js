// A review offers only what can succeed, and a refusal keeps what was typed.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { background, eventually, launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node);
const text = (selector) => page.locator(selector).first().innerText();
const press = (name) => Promise.all([page.waitForEvent("load"), page.getByRole("button", { name, exact: true }).click()]);

async function open(path, title) {
  await page.goto(path);
  await page.getByText(title, { exact: true }).click();
}

node.sh(`quipu topic create orders --partitions 2; quipu topic create table --config cleanup.policy=compact
  quipu queue create jobs; echo one | quipu produce orders --partition 0`);

test("a change that can only fail gets no review", async () => {
  const member = background("quipu", ["consume", "orders", "--group", "running", "--follow"], { env: node.env });
  await eventually(async () => assert.equal((await node.api("GET", "/groups/running")).members.length, 1));
  for (const [fields, refusal] of [
    ["action=create-topic&topic=orders", /already exists/],
    ["action=create-topic&topic=a+b", /a b/],
    ["action=produce&topic=orders&partition=2&value=a", /no partition 2/],
    ["action=produce&topic=table&value=a", /needs a key/],
    [`action=produce&topic=orders&value=${"a".repeat(1_100_000)}`, /max.message.bytes/],
    [`action=produce&topic=orders&value=${"a".repeat(4_200_000)}`, /4 MiB/],
    ["action=copy&topic=orders&partition=0&offset=0&to=missing", /missing/],
    ["action=transfer-leader&topic=orders&partition=7&to=1", /no partition 7/],
    ["action=transfer-leader&topic=orders&partition=0&to=2", /no replica/],
    ["action=delete-records&topic=orders&partition=7&before=latest", /2 partitions/],
    ["action=reset-offsets&group=running&topic=orders&to=earliest", /member/],
    ["action=reset-offsets&group=idle&topic=orders&to=@2100-01-01", /future/],
    ["action=delete-group&group=running", /member/],
    ["action=redrive-all&topic=jobs&group=jobs", /no dead letters/],
    ["action=end-maintenance&node=1", /not in maintenance/],
    ["action=drain-node&node=1", /Add a node/],
    ["action=cancel-drain&node=1", /not being drained/],
  ]) {
    const response = await fetch(`${node.url}/change`, { method: "POST", body: fields });
    const [body, name] = [await response.text(), fields.slice(0, 70)];
    assert.ok(response.status >= 400 && !body.includes("Apply"), name);
    assert.match(body.match(/role="alert">(.*?)<\/p>/)[1], refusal, name);
  }
  member.kill();
});

test("a mistyped name can be typed again", async () => {
  node.sh("quipu topic create doomed; echo one | quipu produce doomed");
  await page.goto("/topics/doomed/settings");
  await press("Delete the topic…");
  for (const [name, answer] of [["domed", /Nothing was changed/], ["doomed", /Deleted: 1/]]) {
    await page.getByLabel("to confirm").fill(name);
    await press("Apply");
    assert.match(await text("main"), answer);
  }
});

test("a change of the retention says when records go", async () => {
  await open("/topics/orders/settings", "Change a setting");
  await page.getByRole("combobox").selectOption("retention.bytes");
  await page.getByLabel("Value, such as").fill("1GiB");
  await press("Review");
  assert.match(await text("main"), /every 30 seconds, and deletes only whole closed segments/);
});

test("a value of 900 kB is stored whole, and has a JSON view", async () => {
  const value = JSON.stringify(range(150_000, () => "é:"));
  await open("/topics/orders/records", "Produce a record");
  await page.getByLabel("To partition").fill("1");
  await page.getByLabel("Record value").evaluate((field, value) => (field.value = value), value);
  await press("Review");
  await press("Apply");
  assert.equal(await (await node.request("GET", "/topics/orders/partitions/1/records/0/value")).text(), value);
  await page.goto("/topics/orders/records/1/0");
  assert.match(await text("#value"), /^\[\n  "é:",\n/);
});

test("an edited record keeps NaN, and can take a newer schema", async () => {
  const register = (...fields) => {
    const schema = { type: "record", name: "Reading", fields: [{ name: "level", type: "double" }, ...fields] };
    node.sh("cat | quipu schema register readings-value /dev/stdin --format avro", JSON.stringify(schema));
  };
  register();
  node.sh("quipu topic create readings; quipu produce readings --encode", '{"level": "NaN"}\n');
  register({ name: "unit", type: "string", default: "" });
  for (const isNewer of [false, true]) {
    await open("/topics/readings/records/0/0", "Edit and send again");
    if (isNewer) {
      await page.getByLabel("Schema of the new value").selectOption({ index: 1 });
      await page.getByLabel("Record value").fill('{"level": 2.5, "unit": "m"}');
    }
    await press("Review");
    await press("Apply");
  }
  await page.goto("/topics/readings/records");
  const values = await page.locator("td.value").allInnerTexts();
  assert.deepEqual(values, ['{"level":2.5,"unit":"m"}', '{"level":NaN}', '{"level":NaN}']);
});

test("the groups . and .. have pages", async () => {
  for (const group of [".", ".."]) {
    node.sh(`quipu group reset-offsets ${group} --topic orders --to earliest`);
    await page.goto("/groups");
    await page.getByRole("link", { name: group, exact: true }).click();
    await page.getByRole("heading", { name: `Group ${group}`, exact: true }).waitFor();
  }
});

test("a cancelled review returns to what was typed", async () => {
  await open("/topics/orders/records/0/0", "Edit and send again");
  await page.getByLabel("Record value").fill("two\nlines");
  await page.getByLabel("Store as typed").check();
  await press("Review");
  await page.getByRole("link", { name: "Cancel" }).click();
  await page.getByLabel("Record value").waitFor();
  assert.equal(await page.getByLabel("Record value").inputValue(), "two\nlines");
  assert.ok(await page.getByLabel("Store as typed").isChecked());
});

test("each time and size in the table of settings can be typed", async () => {
  await page.goto("/topics/orders/settings");
  const rows = await page.locator("tbody tr").evaluateAll((all) => all.map((row) => [...row.cells].map((it) => it.textContent)));
  const printed = rows.filter(([, value]) => value.endsWith(")"));
  assert.ok(printed.length > 5);
  for (const [name, whole] of printed) {
    for (const value of [whole, whole.match(/\((.*)\)/)[1]]) {
      const review = await page.request.post("/change", { form: { action: "alter-topic", topic: "orders", name, value } });
      assert.equal(review.status(), 200, `${name}=${value}`);
    }
  }
});

test("older records account for a deletion, and a hopeless condition gets a hint", async () => {
  node.sh("quipu topic create old --partitions 1; seq 1000 | quipu produce old");
  await page.goto("/topics/old/records");
  await page.getByText("900 remain").waitFor();
  node.sh("quipu topic delete-records old --partition 0 --before 850 --yes");
  await page.getByRole("link", { name: "Continue with older records" }).click();
  await page.getByText("Found 50 in 50 offsets; none remain. Offsets deleted before they were read: 850.").waitFor();
  await page.goto("/topics/old/records?where=value=9*");
  await page.getByText("= has no wildcards").waitFor();
});

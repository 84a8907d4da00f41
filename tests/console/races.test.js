// The records change between what a page has shown and what its visitor does next.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { eventually, launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node);
const count = (topic) => Number(node.sh(`quipu consume ${topic} --format raw | wc -l`));

// Returns the text of a review, and a function that sends its confirmation.
async function review(fields) {
  await page.goto("/");
  await page.setContent(await (await page.request.post("/change", { form: fields })).text());
  const shown = await page.locator("main").innerText();
  const form = await page.evaluate(() => Object.fromEntries(new FormData(document.forms[0])));
  return { shown, confirm: async (name = "true") => (await page.request.post("/change", { form: { ...form, confirm: name } })).text() };
}

test("a review names each loss, also in partitions without a commit", async () => {
  node.sh("quipu topic create parts --partitions 3");
  await node.produce("parts", range(900, (n) => ({ partition: n % 3, value: "a", timestamp: Date.now() - 60_000 })));
  node.sh("quipu group reset-offsets g --topic parts --partition 0 --to 280 --yes");
  assert.match((await review({ action: "reset-offsets", group: "g", topic: "parts", to: "latest" })).shown, /Loss: .*620/);
  assert.match((await review({ action: "alter-topic", topic: "parts", name: "retention.ms", value: "7" })).shown, /Loss: .*900.*to confirm/s);
  assert.match((await review({ action: "delete-topic", topic: "parts" })).shown, /Loss: .*900/);
});

test("a confirmation applies what was shown, once", async () => {
  node.sh("quipu topic create once --partitions 1; seq 600 | quipu produce once");
  const deletion = await review({ action: "delete-records", topic: "once", before: "latest" });
  node.sh("seq 300 | quipu produce once");
  assert.match(await deletion.confirm("once"), /Deleted: 600/);
  const record = await review({ action: "produce", topic: "once", value: "a" });
  await Promise.all([record.confirm(), record.confirm()]);
  assert.equal(count("once"), 301);
});

test("a dead letter is handled once, and only if its review has seen it", async () => {
  const fail = (number) => node.sh(`seq ${number} | quipu queue send jobs; quipu queue receive jobs --count ${number} --action reject`);
  const has = (number) => eventually(async () => assert.equal((await node.api("GET", "/queues")).items[0].dead_letters, number));
  const queue = { topic: "jobs", group: "jobs" };
  node.sh("quipu queue create jobs");
  fail(3);
  await has(3);
  const discard = await review({ action: "discard-all", ...queue });
  fail(4);
  await has(7);
  assert.match(await discard.confirm("jobs"), /Discarded: 3\./);
  const redrive = await review({ action: "redrive-all", ...queue });
  await Promise.all([redrive.confirm(), redrive.confirm()]);
  await has(0);
  assert.match(node.sh("quipu queue describe jobs --json"), /"waiting":4\b/);
  fail(4);
  await has(4);
  const late = await review({ action: "redrive-all", ...queue });
  node.sh("quipu queue delete jobs --yes");
  assert.doesNotMatch(await late.confirm(), /Sent back: [1-9]/);
});

test("a plain record is not copied to a topic with a schema", async () => {
  node.sh(`quipu topic create typed; echo '"string"' | quipu schema register typed-value /dev/stdin --format avro`);
  const form = { action: "copy", topic: "parts", partition: "0", offset: "0", to: "typed" };
  assert.match(await (await page.request.post("/change", { form })).text(), /nothing was stored: the value has no schema/);
});

test("following stops if the topic is created again", async () => {
  node.sh("quipu topic create again; echo old | quipu produce again");
  await page.goto("/topics/again/records");
  await page.getByRole("button", { name: "Follow new records" }).click();
  await page.getByRole("button", { name: "Pause" }).click();
  node.sh("quipu topic delete again --yes; quipu topic create again; seq 20 | quipu produce again");
  await page.getByRole("button", { name: "Follow new records" }).click();
  await page.getByText(/Stopped: .* was deleted/).waitFor();
});

test("a range of times has exactly its records, also late ones", async () => {
  node.sh("quipu topic create late --partitions 1 --config retention.ms=-1");
  await node.produce("late", [1, 5, 2, 9, 3, 0, 4, 8].map((hour) => ({ value: `${hour}`, timestamp: Date.UTC(2026, 0, 1, hour) })));
  await page.goto("/topics/late/records?from=@2026-01-01T02:00:00Z&before=@2026-01-01T05:00:00Z");
  assert.deepEqual((await page.locator("td.value").allInnerTexts()).sort(), ["2", "3", "4"]);
});

test("a download fails if a deletion overtakes it", async () => {
  node.sh("quipu topic create large --partitions 1; seq -f %01000g 60000 | quipu produce large");
  // The unread body holds the download back.
  const response = await node.request("GET", "/topics/large/download");
  node.sh("quipu topic delete-records large --partition 0 --before 59000 --yes");
  await assert.rejects(response.text());
});

// Runs a small shop on three nodes for five minutes, and saves the pictures of the README.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { background, freeAddress, launchBrowser, Node, openTab, range } from "./lib.js";

const SECONDS = 300;
const PAGES = { overview: "/", topic: "/topics/orders/records", group: "/groups/billing" };

const CUSTOMERS = "ada bob carmen dara eve farid grace hugo ines jun kofi".split(" ");
const CITIES = ["Cusco", "Lima", "Puno", "Arequipa", "Tacna"];
const PRICES = { loom: 18900, yarn: 850, spindle: 2400, shuttle: 1650, dye: 1200, needles: 490 };
const pick = (choices) => choices[Math.floor(Math.random() * choices.length)];
const anyItem = () => pick(Object.keys(PRICES));
let lastOrder = 100_000;

// The records per second and the values of each topic.
const TRAFFIC = {
  orders: [300, () => {
    const [item, quantity] = [anyItem(), pick([1, 1, 1, 2, 3])];
    return { id: ++lastOrder, item, quantity, cents: quantity * PRICES[item] };
  }],
  payments: [200, () => ({ order: lastOrder, method: pick(["card", "transfer"]) })],
  "page-views": [900, () => ({ path: `/products/${anyItem()}`, city: pick(CITIES) })],
  emails: [15, () => ({ template: pick(["receipt", "shipped"]), order: lastOrder })],
};

const addresses = [await freeAddress(), await freeAddress(), await freeAddress()];
const voters = addresses.map((address, index) => `${index + 1}@${address}`).join(",");
const server = ["server", "--voters", voters, "--console", "full"];
const spawn = (address, index) => Node.spawn([...server, "--node-id", `${index + 1}`], address);
const [node] = await Promise.all(addresses.map(spawn));
await node.ready();
node.sh(`quipu cluster status --wait 2m
  for topic in orders payments page-views; do quipu topic create $topic --partitions 3; done
  quipu queue create emails
  echo '{"template":"unknown"}' | quipu queue send emails
  quipu queue receive emails --count 1 --wait 1m --action reject`);

const started = Date.now();
const elapsed = () => (Date.now() - started) / 1000;

// Starts a member that processes at most `rate()` records per second.
async function member(topic, group, name, rate) {
  const args = ["consume", topic, "--group", group, "--client-id", name, "--follow"];
  const stdio = ["ignore", "pipe", "inherit"];
  const { stdout } = background("quipu", args, { env: node.env, stdio });
  for await (const lines of stdout.setEncoding("utf8")) {
    await sleep((1000 * (lines.split("\n").length - 1)) / rate());
  }
  assert.fail(`${name} has ended`);
}

async function produce(topic, rate, value) {
  for (;;) {
    const wave = 1 + 0.3 * Math.sin(elapsed() / 25) + 0.1 * Math.sin(elapsed() / 7);
    const record = () => ({ key: pick(CUSTOMERS), value: JSON.stringify(value()) });
    const records = range(Math.round((rate * wave) / 4), record);
    await Promise.all([node.produce(topic, records), sleep(250)]);
  }
}

// Billing slows down for a while, and is still catching up at the end.
const billingRate = () => (elapsed() > 60 && elapsed() < 210 ? 45 : 170);
for (const n of [1, 2, 3]) member("orders", "billing", `billing-${n}`, billingRate);
member("orders", "shipping", "shipping-1", () => Infinity);
member("payments", "ledger", "ledger-1", () => Infinity);
member("page-views", "analytics", "analytics-1", () => 850);
background("quipu", ["queue", "receive", "emails", "--follow"], { env: node.env });
for (const [topic, [rate, value]] of Object.entries(TRAFFIC)) produce(topic, rate, value);
await sleep(SECONDS * 1000);

// The traffic goes on, so that the pages show current rates.
const browser = await launchBrowser();
for (const [name, path] of Object.entries(PAGES)) {
  const page = await openTab(browser, node);
  assert.equal((await page.goto(path)).status(), 200, path);
  for (const colorScheme of ["light", "dark"]) {
    await page.emulateMedia({ colorScheme });
    await page.screenshot({ path: `../../docs/images/${name}-${colorScheme}.png` });
  }
  assert.deepEqual(page.problems, [], path);
  await page.close();
}
await browser.close();
process.exit();

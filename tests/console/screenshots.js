// Runs a small shop for four minutes, and saves the pictures of the README.

import { setTimeout as sleep } from "node:timers/promises";
import { background, launchBrowser, Node, openTab, range } from "./lib.js";

const SECONDS = 240;
const node = await Node.start("dev");
node.sh(`for topic in orders payments clicks; do quipu topic create $topic --partitions 3; done
  quipu queue create emails; seq 40 | quipu queue send emails
  quipu queue receive emails --count 2 --action reject`);
for (const [topic, group] of [["orders", "shipping"], ["payments", "ledger"], ["clicks", "analytics"]]) {
  background("quipu", ["consume", topic, "--group", group, "--follow"], { env: node.env });
}
background("quipu", ["queue", "receive", "emails", "--follow"], { env: node.env });

let billed = "";
for (let second = 0; second < SECONDS; second++) {
  const pause = sleep(1000);
  const wave = 1 + 0.5 * Math.sin(second / 22) + 0.15 * Math.sin(second / 5);
  for (const [topic, rate] of [["orders", 400], ["payments", 150], ["clicks", 1500]]) {
    const value = (n) => JSON.stringify({ id: second * 10_000 + n, item: "loom", cents: 1999 + n });
    await node.produce(topic, range(Math.round(rate * wave), (n) => ({ key: `customer-${n}`, value: value(n) })));
  }
  // The group slows down for a while, and then catches up.
  const limit = second < 60 ? 700 : second < 190 ? 150 : 1000;
  billed = (await node.api("GET", `/topics/orders/records?limit=${limit}&cursor=${billed}`)).cursor;
  await node.api("POST", "/groups/billing/offsets", { topic: "orders", cursor: billed });
  await pause;
}

const browser = await launchBrowser();
for (const colorScheme of ["light", "dark"]) {
  const page = await openTab(browser, node, { colorScheme });
  for (const [name, path] of [["overview", "/"], ["topic", "/topics/orders/records"], ["group", "/groups/billing"]]) {
    await page.goto(path);
    await page.screenshot({ path: `../../docs/images/${name}-${colorScheme}.png` });
  }
}
await browser.close();

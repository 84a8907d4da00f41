// The console of a cluster that loses a node.

import assert from "node:assert/strict";
import { after, test } from "node:test";
import { eventually, freeAddress, launchBrowser, Node, openTab, range } from "./lib.js";

const browser = await launchBrowser();
after(() => browser.close());

test("an open page reports a dead node and keeps working", async (t) => {
  const addresses = [await freeAddress(), await freeAddress(), await freeAddress()];
  const voters = addresses.map((address, index) => `${index + 1}@${address}`).join(",");
  const args = (index) => ["server", "--node-id", `${index + 1}`, "--voters", voters, "--console", "full"];
  const nodes = await Promise.all(addresses.map((address, index) => Node.spawn(args(index), address)));
  const [first, , third] = nodes;
  await first.ready();
  first.sh("quipu cluster status --wait 2m; quipu topic create orders --partitions 6");
  await first.produce("orders", range(60, (n) => ({ partition: n % 6, value: `${n}` })));
  await first.api("POST", "/groups/billing/offsets", { topic: "orders", to: "-4" });
  const hasAllFigures = async () => {
    const [topic] = (await first.api("GET", "/topics")).items;
    assert.deepEqual([topic.records, topic.lag], [60, 24]);
  };
  await eventually(hasAllFigures);

  const page = await openTab(browser, first);
  await page.goto("/nodes/2");
  for (const [button, count] of [["Start maintenance…", 1], ["End maintenance…", 0]]) {
    await page.getByRole("button", { name: button }).click();
    await page.getByRole("button", { name: "Apply" }).click();
    await page.locator(".notice.good").waitFor();
    await page.goto("/nodes");
    assert.equal(await page.getByText("Node 2 is in maintenance.").count(), count);
    assert.equal(await page.getByRole("row", { name: /Node 2.*in maintenance/ }).count(), count);
    await page.goto("/nodes/2");
  }
  await page.getByRole("button", { name: "Drain…" }).click();
  assert.match(await page.locator("form [role=alert]").innerText(), /Add a node first/);

  await page.goto("/");
  await page.getByText("The cluster is healthy").waitFor();
  third.process.kill("SIGKILL");
  const killed = Date.now();
  await page.getByText(/node 3 (is unreachable|does not respond)/i).first().waitFor();
  t.diagnostic(`the page named the dead node after ${Date.now() - killed} ms`);
  assert.equal(await page.getByText("The cluster is healthy").count(), 0);

  await eventually(hasAllFigures);
  for (const path of ["/topics", "/topics/orders/records", "/groups", "/groups/billing", "/nodes/3", "/nodes"]) {
    await eventually(async () => assert.equal((await page.goto(path)).status(), 200, path));
  }
  await page.getByRole("row", { name: /Node 3.*unreachable/ }).waitFor();
  first.process.kill("SIGKILL");
  await page.getByText("This page is out of date").waitFor();
});

test("a drain can be cancelled and finished", async () => {
  const addresses = await Promise.all(range(3, freeAddress));
  const voters = addresses.map((address, index) => `${index + 1}@${address}`).join(",");
  const server = (id, ...rest) => ["server", "--node-id", `${id}`, "--console", "full", ...rest];
  const [first] = await Promise.all(addresses.map((address, index) => Node.spawn(server(index + 1, "--voters", voters), address)));
  await first.ready();
  await Node.start(...server(4, "--join", addresses[0]));
  first.sh("quipu cluster status --wait 2m; quipu topic create orders --partitions 4");
  const page = await openTab(browser, first);
  async function change(button) {
    await eventually(async () => {
      await page.goto("/nodes/4");
      assert.equal(await page.getByRole("button", { name: button }).count(), 1);
    });
    if (button.startsWith("Finish")) await page.getByRole("row", { name: /Node 4.*drained/ }).waitFor();
    await page.getByRole("button", { name: button }).click();
    await page.getByRole("button", { name: "Apply" }).click();
    return page.locator(".notice.good").innerText();
  }
  first.sh("quipu cluster maintenance 2");
  await page.goto("/nodes/3");
  await page.getByRole("button", { name: "Start maintenance…" }).click();
  await page.getByText(/also has a replica on node 2/).waitFor();
  first.sh("quipu cluster maintenance 2 --end");
  for (const button of ["Drain…", "Cancel the drain…", "Drain…"]) assert.match(await change(button), /applied/);
  assert.match(await change("Finish the drain…"), /Node 4 is removed/);
  await eventually(async () => assert.equal((await first.api("GET", "/nodes")).items.length, 3));
});

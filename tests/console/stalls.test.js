// An open transaction and a failing webhook are problems, although the cluster is healthy.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, test } from "node:test";
import { background, eventually, launchBrowser, Node, openTab } from "./lib.js";

const node = await Node.start("dev");
const browser = await launchBrowser();
after(() => browser.close());
const page = await openTab(browser, node);

const shows = (path, pattern) => eventually(async () => {
  await page.goto(path);
  assert.match(await page.locator("main").innerText(), pattern);
});

const OPEN_TRANSACTION = `
import sys, confluent_kafka
producer = confluent_kafka.Producer({"bootstrap.servers": sys.argv[1], "transactional.id": "till", "transaction.timeout.ms": 600000})
producer.init_transactions()
producer.begin_transaction()
producer.produce("jobs", b"first")
producer.flush()
print("open", flush=True)
sys.stdin.read()`;

test("a transaction that blocks a queue is named, and its messages do not count as none", async () => {
  node.sh("quipu queue create jobs --partitions 1");
  const producer = background(process.env.PYTHON, ["-c", OPEN_TRANSACTION, node.kafka], { stdio: ["pipe", "pipe", "inherit"] });
  await once(producer.stdout, "data");
  node.sh("seq 5 | quipu queue send jobs");
  await shows("/", /Transaction till has been open since .* partition 0 of jobs/);
  await shows("/queues", /Transaction till.*jobs\s+jobs\s+unknown\s+unknown/s);
  await shows("/topics", /jobs\s.*\s1\s+unknown\s+unknown/);
  for (const list of ["/topics", "/queues"]) assert.equal((await node.api("GET", list)).items[0].is_complete, false);
  await shows("/queues/jobs/jobs", /Transaction till.*Waiting\s+unknown/s);
  assert.match(node.sh("quipu cluster status"), /warning: the open transaction "till" holds back .* jobs\/0/);
  await shows("/transactions", /till\s+ongoing.*jobs/s);
  await page.getByRole("button", { name: "Abort…" }).click();
  await page.getByRole("button", { name: "Apply" }).click();
  await page.locator(".notice.good").waitFor();
  await shows("/queues/jobs/jobs", /Waiting\s+[5-7]\s/);
  producer.kill();
});

test("a webhook that only fails is a problem until it delivers again", async (context) => {
  let status = 500;
  const server = createServer((_, response) => response.writeHead(status).end()).listen(0, "127.0.0.1");
  context.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  node.sh(`quipu topic create hooks; quipu push create hooks --url http://127.0.0.1:${server.address().port}/ --backoff 200ms --max-attempts 1000`);
  await node.produce("hooks", [{ value: "paid" }]);
  await shows("/", /the webhook "hooks" of topic hooks has failed \d+ times in a row .*500/i);
  await shows("/subscriptions", /failing \(\d+ in a row: .*500/);
  assert.match(node.sh("quipu cluster status"), /warning: the webhook "hooks".*\n(.*\n)*the cluster is healthy/);
  status = 204;
  await shows("/subscriptions", /active/);
  await page.goto("/");
  assert.equal(await page.locator(".notice.bad:not([hidden])").count(), 0);
});

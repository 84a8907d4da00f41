// Starts brokers and browsers for the tests.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, openSync } from "node:fs";
import net from "node:net";
import { dirname } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import axe from "axe-core";
import { chromium } from "playwright-core";

const { QUIPU, SCRATCH, CHROMIUM } = process.env;
const children = new Set();
const usedPorts = new Set();
process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")));

// The ports lie below the range for outgoing connections, so no client can take one meanwhile.
// They also lie below those of tests/lib.sh and of the other suites, which can run beside this one.
export async function freeAddress() {
  for (;;) {
    const port = 11000 + Math.floor(Math.random() * 3000);
    if (usedPorts.has(port)) continue;
    usedPorts.add(port);
    const server = net.createServer().listen(port, "127.0.0.1");
    if (await once(server, "listening").catch(() => false)) {
      await new Promise((resolve) => server.close(resolve));
      return `127.0.0.1:${port}`;
    }
  }
}

export async function eventually(attempt, timeoutMs = 60_000) {
  for (const deadline = Date.now() + timeoutMs; ; await sleep(100)) {
    try {
      return await attempt();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

// Starts a process that ends with this one.
export function background(command, args, options) {
  const child = spawn(command, args, { stdio: "ignore", ...options });
  children.add(child);
  child.unref();
  return child;
}

export class Node {
  static async spawn(args, grpc) {
    const node = new Node();
    node.directory = mkdtempSync(`${SCRATCH}/node-`);
    node.grpc = grpc ?? (await freeAddress());
    node.http = await freeAddress();
    node.kafka = await freeAddress();
    node.url = `http://${node.http}`;
    node.env = { ...process.env, QUIPU_BROKER: node.grpc, PATH: `${dirname(QUIPU)}:${process.env.PATH}` };
    const log = openSync(`${node.directory}/log`, "w");
    const listeners = ["--grpc-listen", node.grpc, "--http-listen", node.http, "--kafka-listen", node.kafka];
    const options = [...args, "--data-dir", `${node.directory}/data`, ...listeners, "--sqs-listen", "127.0.0.1:0"];
    node.process = background(QUIPU, options, { stdio: ["ignore", log, log] });
    return node;
  }

  static async start(...args) {
    const node = await Node.spawn(args);
    await node.ready();
    return node;
  }

  ready() {
    return eventually(() => this.api("GET", "/topics"));
  }

  // Runs shell commands in which `quipu` uses this node.
  sh(script, input = "") {
    const options = { env: this.env, input, encoding: "utf8", stdio: "pipe", maxBuffer: 1 << 28, timeout: 300_000 };
    return execFileSync("bash", ["-euo", "pipefail", "-c", script], options);
  }

  request(method, path, body, headers) {
    const isObject = body?.constructor === Object;
    return fetch(`${this.url}/api/v1${path}`, { method, headers, body: isObject ? JSON.stringify(body) : body });
  }

  async api(method, path, body) {
    const response = await this.request(method, path, body);
    const text = await response.text();
    if (!response.ok) throw new Error(`${method} ${path}: ${response.status} ${text}`);
    return JSON.parse(text);
  }

  produce(topic, records) {
    return this.api("POST", `/topics/${topic}/records`, records.map((it) => JSON.stringify(it)).join("\n"));
  }
}

export function launchBrowser() {
  return chromium.launch({ executablePath: CHROMIUM, args: ["--disable-background-networking"] });
}

// Opens a tab. `page.problems` collects script errors and violations of the content policy.
export async function openTab(browser, node, options) {
  const page = await browser.newPage({ baseURL: node.url, viewport: { width: 1280, height: 800 }, ...options });
  page.setDefaultTimeout(60_000);
  page.problems = [];
  page.on("console", (message) => message.type() === "error" && page.problems.push(message.text()));
  page.on("pageerror", (error) => page.problems.push(error.message));
  page.on("dialog", (dialog) => page.problems.push(`dialog: ${dialog.message()}`));
  return page;
}

export async function checkAccessibility(tab, name) {
  await tab.evaluate(axe.source);
  const { violations } = await tab.evaluate(() => axe.run());
  assert.deepEqual(violations.map((it) => `${it.id}: ${it.nodes[0].html}`), [], name);
  assert.ok(await tab.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
}

export function range(length, item) {
  return Array.from({ length }, (_, index) => item(index));
}

// On a secure node, the console has exactly the rights of its visitor.

import assert from "node:assert/strict";
import { generateKeyPairSync, sign } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { after, test } from "node:test";
import { eventually, launchBrowser, Node, openTab } from "./lib.js";

const issuer = generateKeyPairSync("rsa", { modulusLength: 2048 });
const keys = `${process.env.SCRATCH}/issuer.json`;
writeFileSync(keys, JSON.stringify({ keys: [{ ...issuer.publicKey.export({ format: "jwk" }), kid: "1", alg: "RS256" }] }));
const node = await Node.spawn(["dev", "--secure", "--oidc-issuer", "https://issuer.example", "--oidc-audience", "quipu", "--oidc-keys", keys]);
const certs = `${node.directory}/data/certs`;
node.url = `https://${node.http}`;
node.env.QUIPU_CERTS_DIR = `${certs}/users/admin`;
await eventually(() => node.sh("quipu cluster status"));
node.sh("quipu topic create open; quipu topic create payroll; echo visible | quipu produce open");
const ada = `ada:${JSON.parse(node.sh("quipu user create ada --json")).password}`;
const admin = `admin:${readFileSync(`${certs}/admin.password`, "utf8").trim()}`;
node.sh("quipu acl allow ada --read --topic open");

const browser = await launchBrowser();
after(() => browser.close());

function curl(options, path) {
  const output = node.sh(`curl -s --cacert ${certs}/users/admin/ca.crt -w '\\n%{http_code}' ${options} ${node.url}${path}`);
  return { body: output.slice(0, -4), status: Number(output.slice(-3)) };
}

test("a visitor needs a password", () => {
  const certificate = `--cert ${certs}/users/admin/client.crt --key ${certs}/users/admin/client.key`;
  assert.equal(curl(`-u '${admin}'`, "/api/v1/topics").status, 200);
  for (const options of ["", "-u admin:wrong", certificate]) {
    for (const path of ["/", "/api/v1/topics/open/records"]) assert.equal(curl(options, path).status, 401, options);
  }
});

test("the ACLs of the visitor apply", async () => {
  const login = `-u '${ada}'`;
  assert.deepEqual(JSON.parse(curl(login, "/api/v1/topics").body).items.map((it) => it.name), ["open"]);
  assert.match(curl(login, "/topics/open/records").body, /visible/);
  const overview = curl(login, "/");
  assert.deepEqual([overview.status, overview.body.includes("payroll")], [200, false]);
  const bucket = curl(login, "/bucket");
  assert.equal(bucket.status, 200);
  assert.match(bucket.body, /The state of the bucket is not available: .*Describe/);
  for (const [options, path] of [
    ["", "/api/v1/bucket"],
    ["", "/api/v1/topics/payroll/records"],
    ["", "/api/v1/topics/payroll/download"],
    ["", "/users"],
    ["-d text", "/api/v1/topics/open/value"],
    ["-X DELETE", "/api/v1/topics/open"],
  ]) {
    assert.equal(curl(`${login} ${options}`, path).status, 403, path);
  }
});

test("the forms change nothing for a visitor without the right", () => {
  const form = (fields) => curl(`-u '${ada}' -d 'confirm=open&${fields}'`, "/change");
  for (const fields of [
    "action=produce&topic=open&value=a",
    "action=delete-records&topic=open&before=latest",
    "action=register-schema&subject=open-value&format=avro&schema=%22string%22",
    "action=reset-offsets&group=g&topic=open&partition=0&to=latest",
  ]) {
    assert.equal(form(fields).status, 403, fields);
  }
  assert.equal(node.sh("quipu consume open --format raw"), "visible\n");
  const review = () => curl(`-u '${ada}' -d 'action=produce&topic=open&value=a'`, "/change");
  assert.equal(review().status, 403);
  node.sh("quipu acl allow ada --write --topic open");
  assert.match(review().body, /stored as typed, because you may not read the subject open-value/);
  node.sh("quipu acl remove ada --write --topic open");
});

test("a search for fields fails for a visitor who may not read the schema", () => {
  const schema = '{"type":"record","name":"R","fields":[{"name":"city","type":"string"}]}';
  node.sh(`quipu topic create cities; echo '${schema}' | quipu schema register cities-value /dev/stdin --format avro`);
  node.sh(`echo '{"city":"Lima"}' | quipu produce cities --encode; quipu acl allow ada --read --topic cities`);
  const status = (query) => curl(`-u '${ada}'`, `/api/v1/topics/cities/${query}`).status;
  assert.deepEqual(["search?where=city=Lima", "download?where=city=Lima", "search?where=key=a", "download?wher=a"].map(status), [403, 403, 200, 400]);
  node.sh("quipu topic delete cities; quipu acl remove ada --read --topic cities");
});

function token(user, seconds) {
  const encode = (object) => Buffer.from(JSON.stringify(object)).toString("base64url");
  const claims = { iss: "https://issuer.example", aud: "quipu", sub: user, exp: Math.floor(Date.now() / 1000) + seconds };
  const signed = `${encode({ alg: "RS256", kid: "1" })}.${encode(claims)}`;
  return `Bearer ${signed}.${sign("sha256", Buffer.from(signed), issuer.privateKey).toString("base64url")}`;
}

test("a visitor with a token has its user's rights, and no page takes hidden for none", async () => {
  node.sh(`quipu topic create team; echo one | quipu produce team; quipu consume team --group auditors
    quipu queue create team --group others; quipu queue create mine; quipu queue send mine <<< two
    quipu queue receive mine --count 1 --action reject
    quipu acl allow eve --read --topic team; quipu acl allow eve --describe --topic mine --group mine`);
  assert.equal(curl(`-H 'Authorization: ${token("eve", -600)}'`, "/").status, 401);
  const page = await openTab(browser, node, { ignoreHTTPSErrors: true, extraHTTPHeaders: { Authorization: token("eve", 600) } });
  const shows = (path, pattern) => eventually(async () => {
    assert.equal((await page.goto(path)).status(), 200, path);
    const text = await page.locator("body").innerText();
    assert.match(text, pattern);
    assert.doesNotMatch(text, /There are no|payroll|auditors/);
  }, 20_000);
  await shows("/topics/team/records", /eve.*one/s);
  await shows("/", /The health of the cluster is hidden.*The log is hidden/s);
  await shows("/topics", /team\s+1\s+1\s.*(\s+hidden){3}/);
  await shows("/topics/team", /Your rights show you no groups/);
  await shows("/topics/team/settings", /The settings are hidden/);
  await shows("/groups", /Your rights show you no consumer groups/);
  await shows("/amqp", /Your rights show you no entries/);
  await shows("/", /Topics\s+at least 2\s.*only what eve may describe/s);
  await shows("/clients", /Your rights show you no clients/);
  await shows("/queues/mine/mine", /Dead letters\s+1\s.*The settings are hidden/s);
  await shows("/dead-letters/mine/mine", /The dead letters are hidden: .*not authorized for \w+ on/);
});

test("a prefix of topics opens no schema", () => {
  const seesSchema = () => curl(`-u '${ada}'`, "/schemas").body.includes("cities-value");
  node.sh("quipu acl allow ada --read --topic 'sub*'");
  assert.equal(seesSchema(), false);
  node.sh("quipu acl allow ada --read --topic 'subject:*'");
  assert.equal(seesSchema(), true);
});

test("the administrator sees users and ACLs, and a deleted user sees nothing", async () => {
  const httpCredentials = { username: "admin", password: admin.slice("admin:".length) };
  const page = await openTab(browser, node, { ignoreHTTPSErrors: true, httpCredentials });
  await page.goto("/users");
  await page.getByRole("row", { name: /User:ada.*password.*Read on topic "open"/ }).waitFor();
  node.sh("quipu user delete ada");
  assert.equal(curl(`-u '${ada}'`, "/api/v1/topics").status, 401);
});

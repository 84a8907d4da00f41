// LibreOffice opens a download with each text as it was stored.

import assert from "node:assert/strict";
import { mkdtempSync, readFileSync } from "node:fs";
import { after, test } from "node:test";
import { launchBrowser, Node, openTab, range } from "./lib.js";

const node = await Node.start("dev");
const browser = await launchBrowser();
after(() => browser.close());

// Returns the rows as LibreOffice has read them. It puts quotes only around cells with text.
async function openInLibreOffice(topic) {
  const [page, directory] = [await openTab(browser, node), mkdtempSync(`${node.directory}/sheet-`)];
  await page.goto(`/topics/${topic}/records`);
  const [file] = await Promise.all([page.waitForEvent("download"), page.getByText("Download all for a spreadsheet").click()]);
  await file.saveAs(`${directory}/${file.suggestedFilename()}`);
  node.sh(`cd ${directory}; soffice -env:UserInstallation=file://${node.directory}/office --headless \
    --convert-to 'csv:Text - txt - csv (StarCalc):44,34,76,1,,0,true' ${topic}.xlsx`);
  const rows = [[]];
  for (const [, text, number, end] of readFileSync(`${directory}/${topic}.csv`, "utf8").matchAll(/(?:"((?:[^"]|"")*)"|([^,\n]*))([,\n])/g)) {
    rows.at(-1).push(text?.replaceAll('""', '"') ?? (number ? Number(number) : null));
    if (end === "\n") rows.push([]);
  }
  return rows.slice(1, -1);
}

test("text stays text", async () => {
  const texts = ["00052242", "1.10", "1e5", "12345678901234567890", "2027-01-03", "TRUE", "=1+1", "-2+3", "@A1", "'a", " a  b ", "a\nb", 'a;"b",c', "<b>&amp;", "_x0041_", "ñ 日本 🧶"];
  node.sh("quipu topic create texts --partitions 1");
  await node.produce("texts", [...texts.map((it) => ({ key: it, value: it })), { value_base64: "G/8=" }, { value: "x".repeat(40_000) }]);
  const rows = await openInLibreOffice("texts");
  assert.match(rows.pop()[5], /^x{32000,}… \[cut: /);
  assert.deepEqual(rows.pop().slice(4, 6), [null, "\\x1b\\xff"]);
  assert.deepEqual(rows.map((it) => [it[2], it[4], it[5]]), texts.map((it, offset) => [offset, it, it]));
  const csv = await (await node.request("GET", "/topics/texts/download?format=csv")).text();
  assert.ok(csv.includes(',"00052242","00052242",'));
});

test("a workbook has each record of all partitions", async () => {
  node.sh("quipu topic create many --partitions 3; seq -w 60000 | quipu produce many");
  const values = (await openInLibreOffice("many")).map((it) => it[5]);
  assert.deepEqual(values.sort(), range(60_000, (n) => `${n + 1}`.padStart(5, "0")));
});

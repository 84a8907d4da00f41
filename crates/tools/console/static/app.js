// The switches in the header, and the periodic update of a page.

import { byId, load, showTimes, sleep } from "./pages.js";
import { enhanceRecords } from "./records.js";

const UPDATE_INTERVAL_MS = 2000;
const UPDATE_TIMEOUT_MS = 15_000;

/**
 * Makes a button step through the values of a preference. The first value is the default.
 * @param {string} id
 * @param {string} title
 * @param {string[]} values
 * @param {(value: string) => void} apply
 */
function addSwitch(id, title, values, apply) {
  const button = byId(id);
  let value = localStorage.getItem(id) ?? values[0];
  const show = () => {
    button.textContent = `${title}: ${value}`;
    apply(value);
  };
  button.addEventListener("click", () => {
    value = values[(values.indexOf(value) + 1) % values.length];
    localStorage.setItem(id, value);
    show();
  });
  button.hidden = false;
  show();
}

/**
 * Replacing a part would take the focus, the selection or an open table from the visitor.
 * @param {Element} part
 */
function isInUse(part) {
  const selection = getSelection();
  const isSelected = selection && !selection.isCollapsed && part.contains(selection.anchorNode);
  return isSelected || part.querySelector(":focus-visible, :active, details[open]") !== null;
}

/** @param {Document} page */
function replaceLiveParts(page) {
  for (const part of document.querySelectorAll("[data-live]")) {
    if (isInUse(part)) continue;
    const scrolled = [...part.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
    part.replaceChildren(...byId(part.id, page).childNodes);
    part.querySelectorAll(".scroll").forEach((table, index) => (table.scrollLeft = scrolled[index] ?? 0));
  }
}

async function keepUpdated() {
  const stale = byId("stale");
  for (;;) {
    await sleep(UPDATE_INTERVAL_MS);
    if (document.hidden || localStorage.getItem("updates") === "Paused") continue;
    try {
      replaceLiveParts(await load(location.href, AbortSignal.timeout(UPDATE_TIMEOUT_MS)));
      stale.hidden = true;
    } catch (error) {
      const text = `This page is out of date, because its update failed: ${error instanceof Error ? error.message : error}`;
      if (stale.textContent !== text) stale.textContent = text;
      stale.hidden = false;
    }
  }
}

addSwitch("zone", "Time", ["UTC", "Local"], () => showTimes(document));
addSwitch("theme", "Theme", ["System", "Dark", "Light"], (theme) => {
  document.documentElement.dataset.theme = theme.toLowerCase();
});
if (document.querySelector("[data-live]")) {
  addSwitch("updates", "Updates", ["On", "Paused"], () => {});
  keepUpdated();
}
if (document.getElementById("results")) enhanceRecords();

// Otherwise, reloading the result of a change would send its form again.
const next = document.getElementById("continue")?.getAttribute("href");
if (next) history.replaceState(null, "", next);

const selectAll = document.getElementById("select-all");
if (selectAll) {
  selectAll.hidden = false;
  selectAll.addEventListener("click", () => {
    for (const input of document.querySelectorAll("input")) input.checked = input.name === "letter";
  });
}

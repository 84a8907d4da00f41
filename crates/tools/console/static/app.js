// The switches in the header, the periodic update of a page, and the refusals in forms.

import { byId, load, showTimes, sleep } from "./pages.js";
import { enhanceRecords } from "./records.js";

const UPDATE_INTERVAL_MS = 2000;
const UPDATE_TIMEOUT_MS = 15_000;
const REVIEW_TIMEOUT_MS = 60_000;

/** The forms whose next submission has passed its check. */
const reviewable = new WeakSet();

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
 * Replacing a part would take the focus or the selection from the visitor.
 * @param {Element} part
 */
function isInUse(part) {
  const selection = getSelection();
  const isSelected = selection && !selection.isCollapsed && part.contains(selection.anchorNode);
  return isSelected || part.querySelector(":focus-visible, :active") !== null;
}

/**
 * Returns whether it has replaced all parts. Tables stay open and scrolled.
 * @param {Document} page
 */
function replaceLiveParts(page) {
  const parts = [...document.querySelectorAll("[data-live]")];
  const free = parts.filter((part) => !isInUse(part));
  for (const part of free) {
    const scrolled = [...part.querySelectorAll(".scroll")].map((table) => table.scrollLeft);
    const opened = [...part.querySelectorAll("details")].map((details) => details.open);
    part.replaceChildren(...byId(part.id, page).childNodes);
    part.querySelectorAll("details").forEach((details, index) => (details.open = opened[index] ?? false));
    part.querySelectorAll(".scroll").forEach((table, index) => (table.scrollLeft = scrolled[index] ?? 0));
  }
  return free.length === parts.length;
}

async function keepUpdated() {
  const stale = byId("stale");
  /** @param {string} text */
  const report = (text) => {
    if (stale.textContent !== text) stale.textContent = text;
    stale.hidden = !text;
  };
  for (;;) {
    await sleep(UPDATE_INTERVAL_MS);
    if (document.hidden || localStorage.getItem("updates") === "Paused") continue;
    try {
      const isWhole = replaceLiveParts(await load(location.href, AbortSignal.timeout(UPDATE_TIMEOUT_MS)));
      report(isWhole ? "" : "A part of this page does not update while it has the focus or a selection.");
    } catch (error) {
      report(`This page is out of date, because its update failed: ${error instanceof Error ? error.message : error}`);
    }
  }
}

/**
 * Asks for the review of a change before the form is left, so that a refusal keeps what was typed.
 * @param {SubmitEvent} event
 */
async function checkBeforeReview(event) {
  const form = event.target;
  if (!(form instanceof HTMLFormElement) || form.getAttribute("action") !== "/change") return;
  const fields = new FormData(form, event.submitter);
  if (fields.has("confirm") || reviewable.delete(form)) return;
  event.preventDefault();
  form.querySelector("[role=alert]")?.remove();
  try {
    const body = new URLSearchParams([...fields].map(([name, value]) => [name, String(value)]));
    await load("/change", AbortSignal.timeout(REVIEW_TIMEOUT_MS), { method: "POST", body });
    reviewable.add(form);
    sessionStorage.setItem("typed", JSON.stringify({ address: location.href, fields: body.toString() }));
    form.requestSubmit(event.submitter);
  } catch (error) {
    const refusal = Object.assign(document.createElement("p"), { className: "notice bad", role: "alert" });
    refusal.textContent = error instanceof Error ? error.message : String(error);
    form.prepend(refusal);
  }
}

/** Fills in the form whose review was cancelled. Browsers keep no page that must not be stored. */
function restoreTyped() {
  const { address, fields, isCancelled } = JSON.parse(sessionStorage.getItem("typed") ?? "{}");
  if (location.pathname === "/change") {
    if (!address) return;
    document.getElementById("cancel")?.setAttribute("href", address);
    document.getElementById("cancel")?.addEventListener("click", () => {
      sessionStorage.setItem("typed", JSON.stringify({ address, fields, isCancelled: true }));
    });
    return;
  }
  if (!isCancelled || address !== location.href) return;
  sessionStorage.removeItem("typed");
  const typed = new URLSearchParams(fields);
  const form = document.querySelector(`[name=action][value="${CSS.escape(typed.get("action") ?? "")}"]`)?.closest("form");
  form?.closest("details")?.setAttribute("open", "");
  for (const field of form?.elements ?? []) {
    if (field instanceof HTMLInputElement && field.type === "checkbox") field.checked = typed.getAll(field.name).includes(field.value);
    else if (field.matches("input:not([type=hidden]), select, textarea")) Object.assign(field, { value: typed.get(field.getAttribute("name") ?? "") ?? "" });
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
document.addEventListener("submit", checkBeforeReview);
restoreTyped();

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

// Continues a search step by step, and follows new records. The server renders every row, so no
// payload passes through JSON.parse, which would round large integers.

import { byId, load, sleep } from "./pages.js";

const MAX_MATCHES = 100;
const MAX_SEARCH_MS = 60_000;
const MAX_ROWS = 500;
const TAIL_INTERVAL_MS = 500;

export function enhanceRecords() {
  const [results, doubts, progress, older, stop, tail] = ["results", "doubts", "progress", "older", "stop", "tail"].map((id) => byId(id));
  const body = results.getElementsByTagName("tbody")[0];
  let searched = Number(results.dataset.searched);
  /** What the table lacks between its rows, and below them. */
  const missing = { skipped: 0, deleted: Number(results.dataset.deleted), dropped: 0 };
  let running = new AbortController();
  let isFollowing = false;

  /** @param {number} number */
  const count = (number) => number.toLocaleString("en");

  /**
   * Runs a task instead of the previous one.
   * @param {(signal: AbortSignal) => Promise<void>} task
   */
  async function start(task) {
    running.abort();
    const { signal } = (running = new AbortController());
    try {
      await task(signal);
    } catch (error) {
      if (signal.aborted) return;
      progress.textContent = `Stopped: ${error instanceof Error ? error.message : error}. ${describeGaps()}`;
      showButtons(false, false);
    }
  }

  /**
   * @param {boolean} searching
   * @param {boolean} following
   */
  function showButtons(searching, following) {
    isFollowing = following;
    stop.hidden = !searching;
    // After the dropped rows, older ones would seem to follow without a gap.
    older.hidden = searching || following || !results.dataset.older || missing.dropped > 0;
    older.setAttribute("href", results.dataset.older ?? "");
    tail.textContent = following ? "Pause" : "Follow new records";
  }

  /**
   * Loads a further step, and shows why its end is uncertain, if it is.
   * @param {string} address
   * @param {AbortSignal} signal
   */
  async function loadStep(address, signal) {
    const page = await load(address, signal);
    const step = byId("results", page);
    missing.deleted += Number(step.dataset.deleted);
    // The steps of a search are older than the end that its first one has seen.
    if (isFollowing) doubts.replaceChildren(...byId("doubts", page).childNodes);
    return step;
  }

  function describeGaps() {
    const unsearched = results.dataset.older ? Number(results.dataset.remaining) : 0;
    const gaps = Object.entries({
      "Offsets left out because they arrived too fast": missing.skipped,
      "Offsets deleted before they were read": missing.deleted,
      "Older matches removed from the table": missing.dropped,
      "Older offsets not searched": unsearched,
    });
    const texts = gaps.filter(([, number]) => number > 0).map(([name, number]) => `${name}: ${count(number)}.`);
    if (texts.length > 0) return `${texts.join(" ")} Search again to see all that exist.`;
    return doubts.hasChildNodes() ? "Newer matches may be missing." : "No match is left out.";
  }

  function showProgress() {
    const rest = results.dataset.older ? `${count(Number(results.dataset.remaining))} remain` : "none remain";
    const isIncomplete = results.dataset.older && stop.hidden;
    progress.textContent = `Found ${body.rows.length} in ${count(searched)} offsets; ${rest}.`;
    if (isIncomplete) progress.textContent += " The search is not complete.";
    if (missing.deleted > 0) progress.textContent += ` Offsets deleted before they were read: ${count(missing.deleted)}.`;
  }

  /** @param {AbortSignal} signal */
  async function search(signal) {
    const deadline = Date.now() + MAX_SEARCH_MS;
    while (results.dataset.older && body.rows.length < MAX_MATCHES && Date.now() < deadline) {
      showButtons(true, false);
      showProgress();
      const step = await loadStep(results.dataset.older, signal);
      body.append(...step.querySelectorAll("tbody tr"));
      searched += Number(step.dataset.searched);
      Object.assign(results.dataset, { older: step.dataset.older ?? "", remaining: step.dataset.remaining });
    }
    showButtons(false, false);
    showProgress();
  }

  /** @param {AbortSignal} signal */
  async function follow(signal) {
    showButtons(false, true);
    for (; ; await sleep(TAIL_INTERVAL_MS)) {
      if (document.hidden) continue;
      const step = await loadStep(results.dataset.newer ?? "", signal);
      body.prepend(...step.querySelectorAll("tbody tr"));
      for (; body.rows.length > MAX_ROWS; missing.dropped++) body.deleteRow(-1);
      results.dataset.newer = step.dataset.newer;
      missing.skipped += Number(step.dataset.remaining);
      progress.textContent = `Following. ${describeGaps()}`;
    }
  }

  async function pause() {
    progress.textContent = isFollowing ? `Paused. ${describeGaps()}` : `${progress.textContent} Stopped.`;
    showButtons(false, false);
  }

  stop.addEventListener("click", () => start(pause));
  tail.addEventListener("click", () => start(isFollowing ? pause : follow));
  tail.hidden = false;
  start(search);
}

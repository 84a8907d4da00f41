// Loads other pages of the console, so that their parts can replace parts of the current one.

/**
 * Throws an error with the console's message if the request fails.
 * @param {string} address
 * @param {AbortSignal} signal
 * @param {RequestInit} request
 */
export async function load(address, signal, request = {}) {
  const response = await fetch(address, { ...request, signal }).catch((error) => {
    throw error.name === "AbortError" ? error : new Error("the node that serves this page does not respond");
  });
  const text = await response.text();
  const page = new DOMParser().parseFromString(text, "text/html");
  if (!response.ok) throw new Error(page.querySelector("[role=alert]:not([hidden])")?.textContent ?? text);
  showTimes(page);
  return page;
}

/**
 * Shows all times in the chosen zone.
 * @param {ParentNode} root
 */
export function showTimes(root) {
  const isLocal = localStorage.getItem("zone") === "Local";
  for (const element of root.querySelectorAll("time")) {
    const time = new Date(element.dateTime);
    if (Number.isNaN(time.getTime())) continue;
    const minutes = isLocal ? -time.getTimezoneOffset() : 0;
    const shifted = new Date(time.getTime() + minutes * 60_000).toISOString();
    const distance = new Date(Math.abs(minutes) * 60_000).toISOString().slice(11, 16);
    const zone = isLocal ? (minutes < 0 ? "-" : "+") + distance : "UTC";
    element.textContent = `${shifted.slice(0, -1).replace("T", " ")} ${zone}`;
  }
}

/** @param {string} id */
export function byId(id, page = document) {
  const element = page.getElementById(id);
  if (!element) throw new Error(`the page has no element ${id}`);
  return element;
}

/** @param {number} ms */
export function sleep(ms) {
  return new Promise((resolve) => setTimeout(resolve, ms));
}

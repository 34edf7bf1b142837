// Live updates, dialogs, shortcuts and the theme switch. All pages also work without this script.
"use strict";

const THEME_KEY = "embedq-theme";
const REQUEST_TIMEOUT_MS = 30000;
const byId = (id) => document.getElementById(id);

// The script is not deferred, so that the theme applies before the first paint.
document.documentElement.dataset.theme = localStorage.getItem(THEME_KEY) ?? "";

function toggleTheme() {
  const { dataset } = document.documentElement;
  const system = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  const next = (dataset.theme || system) === "dark" ? "light" : "dark";
  dataset.theme = next === system ? "" : next;
  localStorage.setItem(THEME_KEY, dataset.theme);
}

async function fetchPage(url, headers = {}) {
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  return { response, page: new DOMParser().parseFromString(await response.text(), "text/html") };
}

// Elements are reused only for the same row or target, so focus never moves to another action.
function keyOf(node) {
  const names = ["data-id", "href", "action"];
  return [node.nodeName, ...names.map((name) => node.getAttribute?.(name))].join();
}

// Update `current` in place, which preserves focus, scroll positions and expanded tracebacks.
function patch(current, next) {
  if (current.isEqualNode(next)) return;
  if (current.nodeType !== Node.ELEMENT_NODE) {
    current.nodeValue = next.nodeValue;
    return;
  }
  for (const name of new Set([...current.getAttributeNames(), ...next.getAttributeNames()])) {
    if (name === "open") continue;
    if (next.hasAttribute(name)) current.setAttribute(name, next.getAttribute(name));
    else current.removeAttribute(name);
  }
  const unused = Map.groupBy(current.childNodes, keyOf);
  const children = [...next.childNodes].map((child) => {
    const existing = unused.get(keyOf(child))?.shift();
    if (existing) patch(existing, child);
    return existing ?? child;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  children.forEach((child, index) => {
    const occupant = current.childNodes[index] ?? null;
    if (occupant !== child) current.insertBefore(child, occupant);
  });
}

// Return the reason if the page could not be updated, and otherwise "".
async function refresh() {
  let response, page;
  try {
    ({ response, page } = await fetchPage(location.href, { "X-Embedq-Refresh": "1" }));
  } catch {
    return "The dashboard cannot be reached.";
  }
  if (!response.ok || !page.getElementById("navigation")) {
    return page.getElementById("problem")?.textContent ?? "Reload the page to see the cause.";
  }
  const focused = document.activeElement;
  for (const id of ["navigation", "content"]) patch(byId(id), page.getElementById(id));
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  return "";
}

async function runLiveUpdates() {
  const button = byId("live");
  const interval = () => Number(byId("content").dataset.refresh);
  let paused = false;
  let problem = "";
  const show = () => {
    button.hidden = !interval();
    button.textContent = paused ? "Paused" : problem ? "Stale" : "Live";
    button.className = `quiet ${paused ? "neutral" : problem ? "warning" : "ok"}`;
    const text = problem && `This page is out of date. ${problem}`;
    if (byId("stale").textContent !== text) byId("stale").textContent = text;
    byId("stale").hidden = !problem;
  };
  button.addEventListener("click", () => {
    paused = !paused;
    show();
  });
  let elapsed = 0;
  for (show(); interval(); show()) {
    // Back off if the server is slow or unreachable.
    const delay = Math.max(interval(), problem ? 2000 : Math.min(3 * elapsed, 10000));
    await new Promise((resolve) => setTimeout(resolve, delay));
    const inUse = document.querySelector("dialog[open]") || !getSelection().isCollapsed;
    if (paused || inUse || document.hidden) continue;
    const started = performance.now();
    problem = await refresh();
    elapsed = performance.now() - started;
  }
}

async function openConfirmation(url) {
  const result = await fetchPage(url).catch(() => null);
  const form = result?.page.getElementById("confirm-form");
  if (!form) {
    location.href = url; // shows the error
    return;
  }
  byId("confirmation").replaceChildren(form);
  byId("confirmation").showModal();
}

function onClick(event) {
  const link = event.target.closest("a");
  if (!link || event.ctrlKey || event.metaKey || event.shiftKey) return;
  if (link.matches("[data-confirm]")) {
    event.preventDefault();
    openConfirmation(link.href);
  } else if (link.matches("dialog [data-dismiss]")) {
    event.preventDefault();
    link.closest("dialog").close();
  }
}

function focusRow(step) {
  const rows = [...document.querySelectorAll("tbody tr:has(a)")];
  const index = rows.indexOf(document.activeElement.closest("tr"));
  rows[Math.max(0, index + step)]?.querySelector("a").focus();
}

let previousKey = "";

function onKey(event) {
  if (event.key === "Escape") byId("search").blur();
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.closest("input, textarea, dialog[open]")) return;
  const links = previousKey === "g" ? [...byId("navigation").children] : [];
  const link = links.find((each) => each.dataset.key === event.key);
  previousKey = event.key;
  if (link) link.click();
  else if (event.key === "/") byId("search").focus();
  else if (event.key === "?") byId("shortcuts").showModal();
  else if (event.key === "j") focusRow(1);
  else if (event.key === "k") focusRow(-1);
  else return;
  event.preventDefault();
}

document.addEventListener("DOMContentLoaded", () => {
  if (!byId("navigation")) return; // not signed in
  const url = new URL(location.href);
  if (url.searchParams.has("done")) {
    // A reload must not repeat the result of the last action.
    url.searchParams.delete("done");
    url.searchParams.delete("count");
    history.replaceState(null, "", url);
  }
  byId("theme").hidden = byId("show-shortcuts").hidden = false;
  byId("theme").addEventListener("click", toggleTheme);
  byId("show-shortcuts").addEventListener("click", () => byId("shortcuts").showModal());
  document.addEventListener("click", onClick);
  document.addEventListener("keydown", onKey);
  document.addEventListener("submit", ({ target, submitter }) => {
    if (target.method === "post" && submitter) submitter.disabled = true;
  });
  addEventListener("pageshow", (event) => event.persisted && location.reload());
  runLiveUpdates();
});

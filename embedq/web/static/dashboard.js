// Live updates, local times, dialogs, shortcuts and the theme switch. All pages also work without
// this script.
"use strict";

const THEME_KEY = "embedq-theme";
const REQUEST_TIMEOUT_MS = 30000;
// A page is not updated while one of these exists.
const IN_USE = "dialog[open], #selection :checked, #filters :focus";
// Only the path, because `fetch` refuses a URL with the user and password of Basic authentication.
const HOME_URL = new URL(new URL("..", document.currentScript.src).pathname, location.origin);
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

// Return a time in the browser's zone as "2027-01-31T22:00:00".
function localIso(date) {
  return new Date(date - date.getTimezoneOffset() * 60000).toISOString().slice(0, 19);
}

const ZONE_FORMAT = new Intl.DateTimeFormat("en", { timeZoneName: "short" });

// Convert absolute times, and the tooltips of relative ones, from UTC to the browser's zone.
function showLocalTimes(page) {
  for (const time of page.querySelectorAll("time[datetime]")) {
    const date = new Date(time.dateTime);
    // In the browser's zone, the end of the year 9999 can be in a year with five digits.
    if (isNaN(date) || date.getFullYear() > 9999) continue;
    const zone = ZONE_FORMAT.formatToParts(date).find((part) => part.type === "timeZoneName");
    const text = `${localIso(date).replace("T", " ")} ${zone.value}`;
    if (time.title) time.title = text;
    else if (time.textContent.endsWith(" UTC")) time.textContent = text;
  }
  for (const input of page.querySelectorAll("[type=datetime-local]:not([value=''])")) {
    const date = new Date(`${input.defaultValue}Z`);
    if (!isNaN(date)) input.defaultValue = localIso(date).slice(0, 16);
  }
}

// Submit the times of the job filter in UTC, and omit its unused fields.
function onFilterData({ target, formData }) {
  for (const input of target.querySelectorAll("[type=datetime-local]")) {
    const isUsed = input.value && formData.get("period") === "custom";
    formData.set(input.name, isUsed ? new Date(input.value).toISOString() : "");
  }
  for (const [name, value] of [...formData]) if (!value) formData.delete(name);
}

function onChange({ target }) {
  const boxes = [...document.querySelectorAll("#selection [name=id]")];
  if (target.matches("#filters select") && target.value !== "custom") target.form.requestSubmit();
  if (target.matches("#select-page, #selection [name=all]")) {
    for (const box of boxes) box.checked = target.checked;
  }
  if (target.matches("#selection [type=checkbox]")) {
    const everything = target.form.elements.all;
    byId("select-page").checked = boxes.every((box) => box.checked);
    if (everything && !byId("select-page").checked) everything.checked = false;
  }
}

async function fetchPage(url, headers = {}) {
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  showLocalTimes(page);
  return { response, page };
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

let logPosition = 0;

// Scroll a job's log to its latest attempt, unless the reader has scrolled it.
function showLatestAttempt() {
  const log = document.querySelector("pre.log");
  if (log?.scrollTop !== logPosition) return;
  const heading = log.querySelector("strong:last-of-type");
  const margin = parseFloat(getComputedStyle(log).paddingTop);
  log.scrollTop += heading.getBoundingClientRect().top - log.getBoundingClientRect().top - margin;
  logPosition = log.scrollTop;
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
  if (document.querySelector(IN_USE)) return ""; // since the request was sent
  const focused = document.activeElement;
  for (const id of ["navigation", "content"]) patch(byId(id), page.getElementById(id));
  if (focused !== document.activeElement) focused.focus({ preventScroll: true });
  showLatestAttempt();
  return "";
}

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// Reports the changes of a page that has an event stream.
class Changes {
  #source = null;
  #latest = "";
  #next = Promise.withResolvers();

  // Browsers allow only six connections to a server, so a hidden page must not keep one.
  listen(isWanted) {
    const path = isWanted && !document.hidden && byId("content").dataset.events;
    if (!path) {
      this.#source?.close();
      this.#source = null;
    } else if (!this.#source) {
      this.#source = new EventSource(new URL(path, HOME_URL));
      this.#source.onmessage = ({ data }) => {
        if (data !== this.#latest) this.#next.resolve();
        this.#latest = data;
      };
    }
  }

  // Wait for a change since the previous call has returned, for at most `ms`.
  async wait(ms) {
    await Promise.race([this.#next.promise, sleep(ms)]);
    this.#next = Promise.withResolvers();
  }
}

async function runLiveUpdates() {
  const button = byId("live");
  const interval = () => Number(byId("content").dataset.refresh);
  let paused = false;
  let problem = "";
  const changes = new Changes();
  const show = () => {
    changes.listen(!paused);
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
  document.addEventListener("visibilitychange", show);
  let elapsed = 0;
  for (show(); interval(); show()) {
    // Back off if the server is slow or unreachable.
    const backoff = problem ? 2000 : Math.min(3 * elapsed, 10000);
    await sleep(backoff);
    await changes.wait(interval() - backoff);
    const inUse = document.querySelector(IN_USE) || !getSelection().isCollapsed;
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

// Return the browser's CSRF token, or undefined if it is not signed in. Throws in an outage.
async function currentCsrfToken() {
  const options = { redirect: "manual", signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) };
  const response = await fetch(new URL("session", HOME_URL), options);
  if (response.status >= 500) throw new Error(response.statusText);
  // An application's login can respond with a redirect, an error or a page.
  return (await response.json().catch(() => null))?.csrf;
}

function showNotSubmitted(form, ...content) {
  const notice = document.createElement("p");
  Object.assign(notice, { id: "not-submitted", className: "notice warning", role: "alert" });
  notice.append(...content);
  byId("not-submitted")?.remove();
  form.before(notice);
  notice.scrollIntoView({ block: "center" });
}

// Submit a form with typed text only while the browser is signed in. A login, which can be that of
// a framework or a proxy, would otherwise replace the page and discard the text.
async function submitText(form, submitter) {
  try {
    const token = await currentCsrfToken();
    if (token) {
      form.elements.csrf.value = token; // its cookie can have expired with the session
      form.submit();
      return;
    }
    const link = document.createElement("a");
    Object.assign(link, { href: HOME_URL, target: "_blank", text: "Sign in again in a new tab" });
    const start = "Nothing was changed, because your session has ended. ";
    showNotSubmitted(form, start, link, ", and then submit this form again.");
  } catch {
    showNotSubmitted(form, "Nothing was changed, because the dashboard is unavailable. Try again.");
  }
  if (submitter) submitter.disabled = false;
}

function onSubmit(event) {
  const { target, submitter } = event;
  if (target.method === "post" && submitter) submitter.disabled = true;
  if (target.querySelector("textarea")) {
    event.preventDefault();
    submitText(target, submitter);
  }
  if (target.matches("[data-confirm]") && submitter) {
    event.preventDefault();
    openConfirmation(`${submitter.formAction}?${new URLSearchParams(new FormData(target))}`);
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
  if (event.target.closest("input:not([type=checkbox]), select, textarea, dialog[open]")) return;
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
  showLocalTimes(document);
  showLatestAttempt();
  const url = new URL(location.href);
  if (url.searchParams.has("done")) {
    // A reload must not repeat the result of the last action.
    url.searchParams.delete("done");
    url.searchParams.delete("unreopened");
    url.searchParams.delete("count");
    url.searchParams.delete("skipped");
    history.replaceState(null, "", url.pathname + url.search + url.hash); // see HOME_URL
  }
  byId("theme").hidden = byId("show-shortcuts").hidden = false;
  byId("theme").addEventListener("click", toggleTheme);
  byId("show-shortcuts").addEventListener("click", () => byId("shortcuts").showModal());
  document.addEventListener("click", onClick);
  document.addEventListener("keydown", onKey);
  document.addEventListener("change", onChange);
  document.addEventListener("submit", onSubmit);
  byId("filters")?.addEventListener("formdata", onFilterData);
  addEventListener("pageshow", (event) => event.persisted && location.reload());
  runLiveUpdates();
});

// Keeps a page of the console current. Every function also works without this script.
//
// The server renders all text. The script only fetches the page again and copies the differences.

const REFRESH_MS = Number(document.body.dataset.refreshMs);
// Longer than a page can take while shards do not answer.
const TIMEOUT_MS = 25000;
// The small charts get a new point in this time, and cost more than the rest of a page.
const TREND_MS = 10000;
const TYPING_PAUSE_MS = 120;
const PAUSED = "Updates are paused.";
const SELECTING = "Updates wait while volumes are selected.";

const byId = (id) => document.getElementById(id);

async function fetchPage(url, isQuick) {
  const headers = { "cinderblock-refresh": isQuick ? "quick" : "1" };
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  return { response, page };
}

// Makes `node` equal to `fresh`. Unchanged nodes stay, and with them focus and selection. A screen
// reader therefore announces the health sentence only when it changes.
function patch(node, fresh, isQuick) {
  if (node.nodeName !== fresh.nodeName) return node.replaceWith(fresh);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== fresh.data) node.data = fresh.data;
    return;
  }
  if (isQuick && node.matches(".trend") && fresh.matches(".trend")) return;
  for (const name of node.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  const [children, wanted] = [[...node.childNodes], [...fresh.childNodes]];
  wanted.forEach((child, at) => {
    if (children[at]) patch(children[at], child, isQuick);
    else node.append(child);
  });
  children.slice(wanted.length).forEach((child) => child.remove());
}

// Shows the time, the event and the values under the pointer or finger.
function followPointer({ target, clientX }) {
  const [pointer, chart] = [byId("pointer"), target.closest(".chart")];
  pointer.hidden = !chart;
  if (!chart) return;
  const labels = chart.closest("[data-labels]").dataset.labels.split("\n");
  const box = chart.getBoundingClientRect();
  const step = box.width / labels.length;
  const at = Math.max(0, Math.min(labels.length - 1, Math.floor((clientX - box.left) / step)));
  const values = [...chart.parentNode.querySelectorAll("[data-values]")].map(({ dataset }) => {
    return `${dataset.title}: ${dataset.values.split("\n")[at]}`;
  });
  const x = box.left + (at + 0.5) * step;
  pointer.firstChild.textContent = [labels[at], ...values].join("\n");
  pointer.classList.toggle("flipped", x > innerWidth / 2);
  Object.assign(pointer.style, { left: `${x + scrollX}px`, top: `${box.top + scrollY}px` });
}

// Old figures must never look current, least of all "All is well".
function markStale(reason) {
  const text = reason ? `This page is out of date. ${reason}` : "";
  if (byId("stale").textContent !== text) byId("stale").textContent = text;
  if (reason && byId("health")) document.title = document.title.replace(/^[^·]*/, "Out of date ");
  document.body.classList.toggle("stale", Boolean(reason));
}

let trendTime = performance.now();

async function refresh() {
  const isQuick = performance.now() < trendTime + TREND_MS;
  const { response, page } = await fetchPage(location.href, isQuick);
  if (document.querySelector("[data-live] :checked")) return;
  const showsProblem = Boolean(byId("problem"));
  // The token is no longer valid, or the problem is over.
  if (response.redirected || (showsProblem && response.ok)) return location.reload();
  const parts = [...document.querySelectorAll("[data-live], #clock, #health, #title")];
  const fresh = parts.map((part) => page.getElementById(part.id));
  if (fresh.includes(null)) {
    const detail = page.getElementById("detail")?.textContent;
    return markStale(detail ?? `The server answered with status ${response.status}.`);
  }
  for (const { id } of document.querySelectorAll("details[open]")) {
    page.getElementById(id)?.setAttribute("open", "");
  }
  parts.forEach((part, at) => patch(part, fresh[at], isQuick));
  if (!isQuick) trendTime = performance.now();
  markStale(null);
}

function keepCurrent() {
  let [isPaused, isFetching] = [false, false];
  const tick = async () => {
    if (isPaused || isFetching || document.hidden) return;
    // Rows can move, and a tick must stay with its volume.
    if (document.querySelector("[data-live] :checked")) return markStale(SELECTING);
    isFetching = true;
    await refresh().catch(() => markStale("The control API does not answer."));
    isFetching = false;
    if (isPaused) markStale(PAUSED);
  };
  const pause = byId("pause");
  pause.hidden = false;
  pause.addEventListener("click", () => {
    isPaused = !isPaused;
    pause.textContent = isPaused ? "Resume updates" : "Pause updates";
    markStale(isPaused ? PAUSED : null);
    tick();
  });
  document.addEventListener("visibilitychange", tick);
  setInterval(tick, REFRESH_MS);
}

// Shows the command for the values in the form. The server quotes it.
function followForm(form) {
  let [timer, latest] = [0, 0];
  const update = async () => {
    const number = ++latest;
    const url = new URL(form.action);
    for (const [name, value] of new FormData(form)) {
      // Proxies log addresses.
      if (!byId(name)?.hasAttribute("data-secret")) url.searchParams.set(name, value);
    }
    const answer = await fetchPage(url).catch(() => null);
    const command = answer?.page.getElementById("command")?.textContent;
    // The command for earlier values would do something else than the form.
    if (number === latest) byId("command").textContent = command ?? "# not available";
  };
  form.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(update, TYPING_PAUSE_MS);
  });
}

// A reload or a bookmark must not repeat the notice.
if (byId("notice")) {
  const url = new URL(location);
  url.searchParams.delete("done");
  history.replaceState(null, "", url);
}
if (document.querySelector("[data-live]")) keepCurrent();
if (byId("action")) followForm(byId("action"));
if (byId("pointer")) {
  addEventListener("resize", () => (byId("pointer").hidden = true));
  for (const type of ["pointermove", "pointerdown"]) addEventListener(type, followPointer);
}

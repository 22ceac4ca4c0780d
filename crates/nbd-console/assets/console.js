// Keeps a page of the console current. Every function also works without this script.
//
// The server renders all text. The script only fetches the page again and copies the differences.

const REFRESH_MS = Number(document.body.dataset.refreshMs);
// Longer than a page can take while shards do not answer.
const TIMEOUT_MS = 25000;
// A line shows at most this many refreshes: three minutes.
const POINTS_MAX = 180000 / REFRESH_MS;
const TYPING_PAUSE_MS = 120;
const PAUSED = "Updates are paused.";
const SELECTING = "Updates wait while volumes are selected.";

const byId = (id) => document.getElementById(id);

async function fetchPage(url) {
  const headers = { "cinderblock-refresh": "1" };
  const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  return { response, page };
}

// Makes `node` equal to `fresh`. Unchanged nodes stay, and with them focus and selection. A screen
// reader therefore announces the health sentence only when it changes.
function patch(node, fresh) {
  if (node.nodeName !== fresh.nodeName) return node.replaceWith(fresh);
  if (node.nodeType !== Node.ELEMENT_NODE) {
    if (node.data !== fresh.data) node.data = fresh.data;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!fresh.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  if (node.dataset.line) return;
  const [children, wanted] = [[...node.childNodes], [...fresh.childNodes]];
  wanted.forEach((child, at) => (children[at] ? patch(children[at], child) : node.append(child)));
  children.slice(wanted.length).forEach((child) => child.remove());
}

// The recent values of each line, and its last sample.
const lines = new Map();

function drawLines() {
  const time = performance.now();
  for (const svg of document.querySelectorAll("[data-line]")) {
    const { line, origin } = svg.dataset;
    const sample = Number(svg.dataset.sample);
    const last = lines.get(line);
    const values = last?.values ?? [];
    if (!origin) {
      values.push(sample);
    } else if (last?.origin === origin) {
      // Counters restart when their origin changes, so only equal origins give a rate.
      values.push(Math.max(0, sample - last.sample) / (time - last.time));
    }
    if (values.length > POINTS_MAX) values.shift();
    lines.set(line, { values, origin, sample, time });

    const top = Math.max(...values) || 1;
    const points = values.map((value, at) => {
      return `${(100 * at) / (values.length - 1 || 1)},${29 - (26 * value) / top}`;
    });
    const polyline = document.createElementNS(svg.namespaceURI, "polyline");
    polyline.setAttribute("points", points.join(" "));
    svg.replaceChildren(polyline);
  }
}

// Old figures must never look current, least of all "All is well".
function markStale(reason) {
  const text = reason ? `This page is out of date. ${reason}` : "";
  if (byId("stale").textContent !== text) byId("stale").textContent = text;
  if (reason && byId("health")) document.title = document.title.replace(/^[^·]*/, "Out of date ");
  document.body.classList.toggle("stale", Boolean(reason));
}

async function refresh() {
  const { response, page } = await fetchPage(location.href);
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
  parts.forEach((part, at) => patch(part, fresh[at]));
  markStale(null);
  drawLines();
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
  drawLines();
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

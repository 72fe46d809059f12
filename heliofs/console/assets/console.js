// Keeps the page current. The server renders and escapes everything, and this only merges it.
"use strict";

const REFRESH_MS = 2000;
const TIMEOUT_MS = 8000;

const outdated = document.getElementById("outdated");
const pause = document.getElementById("pause");
let updated = new Date();
let isPaused = false;
let isRefreshing = false;

// Changes only what differs, so that focus, selections and open folds survive.
function merge(old, fresh) {
  if (old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
  } else if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.nodeValue !== fresh.nodeValue) old.nodeValue = fresh.nodeValue;
  } else if (!old.isEqualNode(fresh)) {
    for (const name of old.getAttributeNames()) {
      if (name !== "open" && !fresh.hasAttribute(name)) old.removeAttribute(name);
    }
    for (const { name, value } of fresh.attributes) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    const [olds, freshes] = [[...old.childNodes], [...fresh.childNodes]];
    freshes.forEach((child, at) => (at < olds.length ? merge(olds[at], child) : old.append(child)));
    olds.slice(freshes.length).forEach((child) => child.remove());
  }
}

function markOutdated(why) {
  const text = why ? `${why} This page is from ${updated.toLocaleString()}.` : "";
  if (outdated.textContent !== text) outdated.textContent = text;
}

async function refresh() {
  if (isPaused || isRefreshing || document.hidden) return;
  isRefreshing = true;
  // A tab that was in the background must not pass for current while it waits.
  if (new Date() - updated > TIMEOUT_MS && !outdated.textContent) markOutdated("Updating.");
  try {
    const response = await fetch(location.href, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (response.status === 401) return location.reload();
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    const main = page.querySelector("main");
    if (response.status >= 500 || !main) throw new Error(`status ${response.status}`);
    if (isPaused) return;
    merge(document.querySelector("main"), main);
    document.title = page.title;
    updated = new Date();
    markOutdated("");
  } catch {
    markOutdated("The console does not respond.");
  } finally {
    isRefreshing = false;
  }
}

pause.hidden = false;
pause.addEventListener("click", () => {
  isPaused = !isPaused;
  pause.textContent = isPaused ? "Resume updates" : "Pause updates";
  if (isPaused) markOutdated("Updates are paused.");
  refresh();
});

document.addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  const code = target.previousElementSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    target.textContent = "Copied";
  } catch {
    getSelection().selectAllChildren(code);
  }
});

document.addEventListener("visibilitychange", refresh);
setInterval(refresh, REFRESH_MS);

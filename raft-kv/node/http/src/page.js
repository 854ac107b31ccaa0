// Keeps the main element up to date. Without this script, the page stays as it was loaded.

const main = document.querySelector("main");
const problem = document.querySelector(".lost");
const isTab = location.pathname !== "/";
let respondedAt = new Date();

/** The node does not accept the visitor's login. */
class LoginError extends Error {}

/**
 * What a node of the page stands for. A link is identified by its target, a row by its first link,
 * and any other element by its first class.
 * @param {Node} node
 */
function identify(node) {
  if (!(node instanceof Element)) return node.nodeName;
  if (!node.matches("a, li, tr")) return `${node.nodeName} ${node.classList[0]}`;

  const link = node.matches("a") ? node : node.querySelector("a");
  return `${node.nodeName} ${link?.getAttribute("rel") ?? link?.getAttribute("href")}`;
}

/**
 * Changes only what differs. So focus, selection and scroll positions stay, and a screen reader
 * reads the verdict only when it changes.
 * @param {Node} old
 * @param {Node} now
 */
function update(old, now) {
  if (old.isEqualNode(now)) return;
  if (!(old instanceof Element && now instanceof Element)) {
    old.nodeValue = now.nodeValue;
    return;
  }

  for (const name of old.getAttributeNames()) if (!now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) old.setAttribute(name, value);

  // Never move a child, because that takes its focus away.
  const unmatched = Array.from(old.childNodes);
  for (const child of Array.from(now.childNodes)) {
    const identity = identify(child);
    const position = unmatched.findIndex(candidate => identify(candidate) === identity);
    // Text between rows must not pair up with text further down, or the rows between would go.
    if (position < 0 || (position > 0 && !(child instanceof Element))) {
      old.insertBefore(child, unmatched[0] ?? null);
      continue;
    }
    for (const gone of unmatched.splice(0, position)) gone.remove();
    update(unmatched.splice(0, 1)[0], child);
  }
  for (const gone of unmatched) gone.remove();
}

/**
 * Shows new content. If the focused link has moved to another row, the focus follows it.
 * @param {HTMLElement} shown
 * @param {HTMLElement} now
 */
function show(shown, now) {
  const focused = document.activeElement;
  update(shown, now);
  document.title = shown.dataset.title ?? "";

  if (focused instanceof HTMLAnchorElement && !focused.isConnected) {
    const links = Array.from(shown.querySelectorAll("a"));
    links.find(link => link.href === focused.href)?.focus({ preventScroll: true });
  }
}

/**
 * Fetches the main element of this page with another query.
 * @param {string} query
 */
async function fetchMain(query) {
  const url = `${location.origin}${location.pathname}${query ? `${query}&` : "?"}part=main`;
  const response = await fetch(url, { signal: AbortSignal.timeout(isTab ? 12000 : 4000) });

  // A tab explains its own errors.
  const isHtml = response.headers.get("content-type")?.startsWith("text/html");
  if (!isHtml && [401, 403].includes(response.status)) throw new LoginError();
  const now = isHtml && new DOMParser().parseFromString(await response.text(), "text/html").querySelector("main");
  if (!now) throw new Error(response.statusText);
  return now;
}

/**
 * Where a tab continues a scan that has found nothing yet.
 * @param {Element} content
 */
function continuationOf(content) {
  const href = content.querySelector("a[data-follow]")?.getAttribute("href");
  return href && new URL(href, location.origin).search;
}

/** Fetches the content of this page, and says how many requests that took. */
async function fetchContent() {
  let content = await fetchMain(isTab ? location.search : "");
  const isFromStart = !content.querySelector(".later-part");

  let requests = 1;
  for (let query; (query = continuationOf(content)); requests++) content = await fetchMain(query);
  // The earlier parts were scanned too, and had nothing.
  if (isFromStart) for (const note of content.querySelectorAll(".later-part")) note.remove();
  return { content, requests };
}

/** @param {string} text Empty if all is well. */
function showProblem(text) {
  if (problem && problem.textContent !== text) problem.textContent = text;
  problem?.toggleAttribute("hidden", !text);
  if (text) document.title = text;
}

/** @param {HTMLElement} shown */
async function refresh(shown) {
  let pauseMs = 1000;
  try {
    if (isTab && document.hidden) return;

    const startedAt = performance.now();
    const { content, requests } = await fetchContent();
    show(shown, content);
    showProblem("");
    respondedAt = new Date();

    // Visitors share the status, but a node draws a tab for each. So a slow tab is fetched less often.
    const tookMs = performance.now() - startedAt;
    if (isTab) pauseMs = Math.min(Math.max(pauseMs, 20 * tookMs), 30000 * requests);
  } catch (error) {
    if (error instanceof LoginError) {
      shown.replaceChildren();
      shown.dataset.title = "";
      showProblem("✕ Your login is no longer valid. Reload the page to log in again.");
    } else {
      const since = respondedAt.toISOString().slice(11, 19);
      showProblem(`✕ Node ${shown.dataset.node} has not answered since ${since} UTC.`);
    }
  } finally {
    setTimeout(refresh, pauseMs, shown);
  }
}

if (main?.dataset.node) setTimeout(refresh, continuationOf(main) ? 0 : 1000, main);

// The newer clipboard API needs HTTPS.
addEventListener("click", ({ target }) => {
  if (!(target instanceof Element && target.matches("button.copy") && target.previousElementSibling)) return;
  getSelection()?.selectAllChildren(target.previousElementSibling);
  if (document.execCommand("copy")) target.textContent = "Copied";
});

// Keeps the main element up to date. Without this script, the page stays as it was loaded.

const lost = document.querySelector(".lost");
const isTab = location.pathname !== "/";
let answered = new Date();
let emptyScans = 0;

// Changes only what differs. So focus, selection and scroll positions stay, and a screen reader
// reads the verdict only when it changes.
function update(old, now) {
  if (old.isEqualNode(now)) return;
  const before = [...old.childNodes], after = [...now.childNodes];
  const isAlike = old.nodeName === now.nodeName && before.length === after.length;
  if (!isAlike || !after.length) return old.replaceWith(now);
  for (const name of old.getAttributeNames()) if (!now.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of now.attributes) old.setAttribute(name, value);
  before.forEach((child, position) => update(child, after[position]));
}

async function refresh() {
  if (isTab && document.hidden) return setTimeout(refresh, 1000);

  const main = document.querySelector("main");
  const query = isTab && location.search ? `${location.search}&part=main` : "?part=main";
  const started = performance.now();
  try {
    const answer = await fetch(location.origin + location.pathname + query, { signal: AbortSignal.timeout(isTab ? 12000 : 4000) });
    // A tab explains its own errors.
    if (!answer.headers.get("content-type").startsWith("text/html")) throw new Error(answer.statusText);
    const now = new DOMParser().parseFromString(await answer.text(), "text/html").querySelector("main");
    // On a busy node, a scan may end before what is shown. If that repeats, it is probably gone.
    emptyScans = now.querySelector("a[data-follow]") ? emptyScans + 1 : 0;
    if (emptyScans === 0 || emptyScans > 2) update(main, now);
    document.title = main.dataset.title;
    answered = new Date();
    lost.hidden = true;
  } catch {
    const since = answered.toISOString().slice(11, 19);
    const words = `✕ Node ${main.dataset.node} has not answered since ${since} UTC.`;
    if (lost.textContent !== words) lost.textContent = document.title = words;
    lost.hidden = false;
  }

  // Visitors share the status, but a node draws a tab for each. So a slow tab is fetched less often.
  const took = performance.now() - started;
  setTimeout(refresh, isTab ? Math.min(Math.max(1000, 20 * took), 30000) : 1000);
}

// A tab that has nothing to show yet says where its work continues.
const further = document.querySelector("a[data-follow]");
if (further) location.replace(further.href);
else if (document.querySelector("main[data-node]")) setTimeout(refresh, 1000);

// The newer clipboard API needs HTTPS.
addEventListener("click", ({ target }) => {
  if (!target.matches("button.copy")) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  if (document.execCommand("copy")) target.textContent = "Copied";
});

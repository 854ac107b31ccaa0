// Replaces the main element every second. Without this script, the page stays as it was loaded.

const lost = document.querySelector(".lost");
let answered = new Date();

// Changes only what differs. So focus, selection and scroll positions stay, and a screen reader
// reads the verdict only when it changes.
function update(old, now) {
  if (old.isEqualNode(now)) return;
  const before = [...old.childNodes], after = [...now.childNodes];
  const isAlike = old.nodeName === now.nodeName && before.length === after.length;
  if (!isAlike || !after.length) return old.replaceWith(now);
  for (const { name, value } of now.attributes) old.setAttribute(name, value);
  before.forEach((child, position) => update(child, after[position]));
}

async function refresh() {
  const main = document.querySelector("main");
  try {
    const answer = await fetch("/?part=main", { signal: AbortSignal.timeout(4000) });
    if (!answer.ok) throw new Error(answer.statusText);
    update(main, new DOMParser().parseFromString(await answer.text(), "text/html").querySelector("main"));
    document.title = main.dataset.title;
    answered = new Date();
    lost.hidden = true;
  } catch {
    const since = answered.toISOString().slice(11, 19);
    const words = `✕ Node ${main.dataset.node} does not answer since ${since} UTC.`;
    if (lost.textContent !== words) lost.textContent = document.title = words;
    lost.hidden = false;
  }
  setTimeout(refresh, 1000);
}
setTimeout(refresh, 1000);

// The newer clipboard API needs HTTPS.
addEventListener("click", ({ target }) => {
  if (!target.matches("button.copy")) return;
  getSelection().selectAllChildren(target.previousElementSibling);
  if (document.execCommand("copy")) target.textContent = "Copied";
});

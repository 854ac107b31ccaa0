// Draws the lines under "What happened".

import { byId, make, write } from "./dom.js";

/** The elements by the id of their line. They are kept, so that a screen reader reads only new ones. */
const items = new Map();

/** @param {Picture} now */
export function drawStory({ story }) {
  for (const [id, item] of items) {
    if (story.some(line => line.id === id)) continue;
    item.remove();
    items.delete(id);
  }

  for (const { id, at, text } of story.toReversed()) {
    if (!items.has(id)) {
      const time = make("time", {}, new Date(at).toLocaleTimeString("en-GB"));
      items.set(id, make("li", {}, time, make("span")));
      byId("story").prepend(items.get(id));
    }
    write(items.get(id).lastChild, text);
  }
}

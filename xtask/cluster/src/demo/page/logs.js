// Draws a row for each node: its log as boxes, and its buttons.

import { isConnected, leaderOf, stateOf, termAt } from "./cluster.js";
import { send } from "./commands.js";
import { byId, enable, make, onPress, set, termClass, write } from "./dom.js";

/** The most entries of a log that are shown. The status of a node has the terms of that many. */
const COLUMNS_MAX = 32;
/** The least width of the box of an entry without a key, and of one for a session. It includes the gap. */
const PLAIN_BOX_PX = 34;
const SESSION_BOX_PX = 8;
const GAP_PX = 4;
/** The most letters of a key in a box, and the width of a letter or a digit there. */
const LETTERS_MAX = 10;
const LETTER_PX = 9;
/** The width of a digit in the index above a box. */
const DIGIT_PX = 10;
const BUTTONS_PER_ROW = 5;

/** @typedef {{index: number, width: number}} Column */

/** The elements of each row, by the id of its node. @type {Map<number, ReturnType<typeof makeRow>>} */
const rows = new Map();
const indexes = Array.from({ length: COLUMNS_MAX }, () => make("span"));
byId("indexes").append(...indexes);

/** @param {number} id */
function makeRow(id) {
  const boxes = Array.from({ length: COLUMNS_MAX }, () => make("i", {}, make("b"), make("span")));
  const buttons = Array.from({ length: BUTTONS_PER_ROW }, () => make("button"));
  for (const button of buttons) onPress(button, () => send(button.getAttribute("value") ?? ""));

  const state = make("small");
  const log = make("div", { class: "log", role: "img" }, ...boxes);
  const note = make("small");
  const element = make("tr", {},
    make("th", { scope: "row" }, make("b", {}, `Node ${id}`), " ", state),
    make("td", {}, log, note),
    make("td", {}, make("div", { class: "actions" }, ...buttons)));
  return { element, state, log, note, boxes, buttons };
}

/**
 * @param {Picture} now
 * @param {RaftNode} node
 * @param {number} index
 */
function entryAt(now, node, index) {
  const term = termAt(node, index);
  return now.entries.find(entry => entry.index === index && entry.term === term);
}

/**
 * The text in an entry's box: the end of its label, because keys in one folder differ only there.
 * @param {Entry | undefined} entry
 */
function boxLabel(entry) {
  const letters = Array.from(entry?.label ?? "");
  const short = letters.length > LETTERS_MAX ? ["…", ...letters.slice(1 - LETTERS_MAX)] : letters;
  return short.join("") + (entry?.retry ? " ↻" : "");
}

/**
 * The width of an index, which is that of its widest entry in any log.
 * @param {Picture} now
 * @param {number} index
 * @param {number} plain The width of a box without a key.
 */
function columnWidth(now, index, plain) {
  const known = now.nodes.flatMap(node => entryAt(now, node, index) ?? []);
  if (known.length && known.every(entry => entry.session)) return SESSION_BOX_PX;

  const letters = known.map(entry => String(entry.term).length - 1 + boxLabel(entry).length);
  return Math.max(plain, PLAIN_BOX_PX + Math.max(0, ...letters) * LETTER_PX);
}

/**
 * The newest indexes that fit.
 * @param {Picture} now
 */
function chooseColumns(now) {
  const last = Math.max(1, ...now.nodes.map(node => node.last));
  const plain = Math.max(PLAIN_BOX_PX, String(last).length * DIGIT_PX);
  /** @type {Column[]} */
  const columns = [];
  let free = byId("indexes").clientWidth;

  for (let index = last; index > 0 && columns.length < COLUMNS_MAX; index--) {
    const width = columnWidth(now, index, plain);
    if (width > free && columns.length) return columns;
    columns.unshift({ index, width });
    free -= width;
  }

  // A short log leaves space for the next entries.
  for (let index = last + 1; plain <= free && columns.length < COLUMNS_MAX; index++) {
    columns.push({ index, width: plain });
    free -= plain;
  }
  return columns;
}

/**
 * @param {Element} box
 * @param {Picture} now
 * @param {RaftNode} node
 * @param {number} index
 */
function drawBox(box, now, node, index) {
  const term = termAt(node, index);
  const entry = entryAt(now, node, index);
  const marks = term === undefined ? "none" : `${termClass(term)}${index <= node.commit ? " committed" : ""}`;

  set(box, "class", `entry ${marks}${entry?.deletes ? " deletes" : ""}`);
  set(box, "title", entry ? `Entry ${index}: ${entry.text}` : "");
  write(box.children[0], entry?.session ? "" : String(term ?? ""));
  write(box.children[1], boxLabel(entry));
}

/**
 * @param {ReturnType<typeof makeRow>} row
 * @param {Picture} now
 * @param {RaftNode} node
 * @param {Column[]} columns
 */
function drawLog(row, now, node, columns) {
  row.boxes.forEach((box, position) => {
    box.toggleAttribute("hidden", !columns[position]);
    if (columns[position]) drawBox(box, now, node, columns[position].index);
  });

  const withKeys = columns.flatMap(({ index }) => entryAt(now, node, index) ?? []).filter(entry => entry.label);
  const texts = withKeys.map(entry => `Entry ${entry.index}: ${entry.text}`);
  set(row.log, "aria-label", [`Entries up to ${node.last}, committed up to ${node.commit}`, ...texts].join(". "));
  set(row.log, "class", node.role ? "log" : "log last-seen");

  const isOutOfView = node.last < columns[0].index;
  row.log.toggleAttribute("hidden", isOutOfView);
  row.note.toggleAttribute("hidden", !isOutOfView);
  write(row.note, node.role || node.last ? `This log ends at entry ${node.last}.` : "This log is unknown.");
}

/**
 * @param {Element[]} buttons
 * @param {Picture} now
 * @param {RaftNode} node
 */
function drawButtons(buttons, now, node) {
  const { id, state, isolated } = node;
  const isUp = state !== "stopped";
  const leader = leaderOf(now);
  const mayLead = isConnected(node) && now.voters.includes(id) && Boolean(leader) && leader !== node;
  /** @type {[label: string, verb: string, isEnabled: boolean][]} */
  const offers = [
    isUp ? ["Kill", "kill", true] : ["Restart", "start", true],
    state === "paused" ? ["Resume", "resume", true] : ["Pause", "pause", isUp],
    isolated ? ["Reconnect", "heal", true] : ["Isolate", "isolate", isUp],
    ["Make leader", "transfer", mayLead],
    ["Write", "write", state === "running"],
  ];

  offers.forEach(([label, verb, isEnabled], position) => {
    const button = buttons[position];
    write(button, label);
    set(button, "value", `${verb} ${id}`);
    set(button, "aria-label", `${label}: node ${id}`);
    enable(button, isEnabled);
  });
}

/**
 * @param {Picture} now
 * @param {RaftNode} node
 */
function describe(now, node) {
  const words = [stateOf(node)];
  if (node.isolated) words.push("isolated");
  if (now.voters.length && !now.voters.includes(node.id)) words.push("no voter");
  if (!node.role && node.last) words.push("log as last seen");
  return words.join(", ");
}

/** @param {Picture} now */
export function drawLogs(now) {
  const ids = now.nodes.map(node => node.id);
  if (String(ids) !== String([...rows.keys()])) {
    rows.clear();
    for (const id of ids) rows.set(id, makeRow(id));
    byId("rows").replaceChildren(...[...rows.values()].map(row => row.element));
  }

  const columns = chooseColumns(now);
  const widths = columns.map(({ width }) => `minmax(0, ${width - GAP_PX}fr)`);
  byId("logs").style.setProperty("--columns", widths.join(" "));
  indexes.forEach((cell, position) => {
    const column = columns[position];
    cell.toggleAttribute("hidden", !column);
    write(cell, column && column.width > SESSION_BOX_PX ? String(column.index) : "");
  });

  for (const node of now.nodes) {
    const row = rows.get(node.id);
    if (!row) continue;
    write(row.state, describe(now, node));
    drawLog(row, now, node, columns);
    drawButtons(row.buttons, now, node);
  }
}

// Draws the nodes as circles, with their election timers and the messages between them.

import { isConnected, stateOf } from "./cluster.js";
import { byId, make, set, termClass, write } from "./dom.js";

const RADIUS = 39;
const RING_RADIUS = RADIUS + 8;
/** The least height and width of the drawing, and how much each node needs so that none overlap. */
const HEIGHT_MIN = 340;
const WIDTH_MIN = 360;
const WIDTH_MAX = 760;
const SIZE_PER_NODE = 52;
/** By how much the time of an election seems to change although the timer was not set again. */
const TIMER_TOLERANCE_MS = 150;
const TRAVEL_MS = 420;
/** Messages move less often than the screen is drawn, because the nodes need the CPU, too. */
const FRAME_MS = 50;

/**
 * The name and the shape of each type of message, and its position in an exchange.
 * @type {Record<number, [name: string, shape: string, turn: number] | undefined>}
 */
const MESSAGES = {
  1: ["PreVote", "vote", 0], 2: ["response", "response", 1],
  3: ["RequestVote", "vote", 2], 4: ["response", "response", 3],
  5: ["AppendEntries", "append", 0], 6: ["response", "response", 1],
  7: ["heartbeat", "heartbeat", 0], 8: ["response", "response", 1],
  9: ["InstallSnapshot", "append", 0], 10: ["TimeoutNow", "vote", 0], 13: ["not a member", "response", 1],
  14: ["survey", "vote", 0], 15: ["response", "response", 1],
};

const reducedMotion = matchMedia("(prefers-reduced-motion: reduce)");

/** The elements of each node, by its id. @type {Map<number, ReturnType<typeof makeCircle>>} */
const circles = new Map();
/** @type {{ends: number[], line: Element}[]} */
let links = [];
/** The nodes and the size for which the circles were placed. */
let layoutKey = "";

/**
 * Stretches numbers to a range. Equal ones go to its middle.
 * @param {number[]} numbers
 * @param {number} from
 * @param {number} to
 */
function spread(numbers, from, to) {
  const least = Math.min(...numbers);
  const span = Math.max(...numbers) - least;
  return numbers.map(number => from + (to - from) * (span < 0.01 ? 0.5 : (number - least) / span));
}

/**
 * @param {number} id
 * @param {number} x
 * @param {number} y
 */
function makeCircle(id, x, y) {
  const ring = make("svg:circle", { class: "ring", r: RING_RADIUS, pathLength: 1 });
  const role = make("svg:text", { y: 10 });
  const term = make("svg:text", { y: 25 });
  const note = make("svg:text", { y: RADIUS + 26, class: "note" });
  const group = make("svg:g", { transform: `translate(${x} ${y})` },
    make("svg:circle", { class: "body", r: RADIUS }), make("svg:circle", { class: "track", r: RING_RADIUS }), ring,
    make("svg:text", { y: -8, class: "name" }, String(id)), role, term, note);
  return { x, y, group, ring, role, term, note, electionAt: 0, fullRingMs: 0 };
}

/**
 * Places the nodes on an ellipse, if they or the size of the drawing have changed.
 * @param {number[]} ids
 */
function layOut(ids) {
  const box = byId("stage").getBoundingClientRect();
  const key = `${ids.join()} ${box.width} ${box.height}`;
  if (key === layoutKey) return;
  layoutKey = key;

  const height = Math.max(HEIGHT_MIN, SIZE_PER_NODE * ids.length);
  const width = Math.max(WIDTH_MIN, height, Math.min(WIDTH_MAX, height * box.width / box.height));
  set(byId("stage"), "viewBox", `0 0 ${width} ${height}`);

  const firstAngle = ids.length === 2 ? Math.PI : -Math.PI / 2;
  const angles = ids.map((_, position) => firstAngle + 2 * Math.PI * position / ids.length);
  const xs = spread(angles.map(Math.cos), 56, width - 56);
  const ys = spread(angles.map(Math.sin), 50, height - 70);
  circles.clear();
  ids.forEach((id, position) => circles.set(id, makeCircle(id, xs[position], ys[position])));

  links = [];
  for (const [a, from] of circles) {
    for (const [b, to] of circles) {
      if (a < b) links.push({ ends: [a, b], line: make("svg:line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y }) });
    }
  }
  byId("links").replaceChildren(...links.map(link => link.line));
  byId("nodes").replaceChildren(...[...circles.values()].map(circle => circle.group));
}

/**
 * @param {ReturnType<typeof makeCircle>} circle
 * @param {RaftNode} node
 */
function drawRing(circle, { election_at: electionAt, election_timeout_ms: timeout }) {
  const leftMs = Math.max(0, (electionAt ?? 0) - Date.now());

  // Each heartbeat sets the timer to a new random time, at least the election timeout. That is a
  // full ring. A node that presumes its leader dead sets it to less.
  if (electionAt && Math.abs(electionAt - circle.electionAt) > TIMER_TOLERANCE_MS) {
    circle.electionAt = electionAt;
    circle.fullRingMs = Math.max(timeout, leftMs);
  }
  const part = leftMs && Math.min(1, leftMs / circle.fullRingMs);
  set(circle.ring, "stroke-dasharray", `${part.toFixed(2)} 2`);
}

/** @param {string} name */
const makeShape = name => make("svg:use", { href: `#${name}` });

/**
 * Moves a message from its sender to its receiver.
 * @param {Message} message
 * @param {number} slowMs
 */
function animate({ at, type, from, to, term, granted, count, lost }, slowMs) {
  const kind = MESSAGES[type];
  const sender = circles.get(from);
  const receiver = circles.get(to);
  if (!kind || !sender || !receiver) return;

  const [, shape, turn] = kind;
  const vote = granted ? "yes" : "no";
  const dot = make("svg:g", { class: termClass(term) }, makeShape(granted === null ? shape : vote));
  if (shape === "append" && count > 1) dot.append(make("svg:text", { y: -10 }, `${count} ×`));

  const length = Math.hypot(receiver.x - sender.x, receiver.y - sender.y);
  const dx = (receiver.x - sender.x) / length;
  const dy = (receiver.y - sender.y) / length;
  const end = lost ? length / 2 : length - RING_RADIUS;
  // At full speed, all messages of an exchange come at once. Show them one after the other.
  const travelMs = slowMs || TRAVEL_MS;
  const startsAt = slowMs ? at : Date.now() + turn * travelMs;

  const timer = setInterval(() => {
    const part = (Date.now() - startsAt) / travelMs;
    if (part < 0) return;
    // A cross stays for a moment where a message got lost.
    if (part > (lost ? 3 : 1)) {
      clearInterval(timer);
      dot.remove();
      return;
    }

    if (part > 1) dot.replaceChildren(makeShape("no"));
    if (!dot.parentNode) byId("messages").append(dot);
    // Each direction has a lane of its own.
    const way = RING_RADIUS + (end - RING_RADIUS) * Math.min(1, part);
    set(dot, "transform", `translate(${sender.x + dx * way - dy * 6} ${sender.y + dy * way + dx * 6})`);
  }, FRAME_MS);
}

/** @param {Picture} now */
function drawMessages(now) {
  const messages = now.messages.filter(message => message.at > Date.now() - 1000);
  if (!reducedMotion.matches) {
    if (!document.hidden) for (const message of messages) animate(message, now.slow_ms);
    return;
  }

  const known = messages.filter(({ type }) => MESSAGES[type]);
  const texts = new Set(known.map(({ type, from, to }) => `${from} → ${to} ${MESSAGES[type]?.[0]}`));
  if (texts.size) write(byId("traffic"), `Messages: ${[...texts].join(", ")}`);
}

/** @param {Picture} now */
export function drawStage(now) {
  byId("traffic").hidden = !reducedMotion.matches;
  layOut(now.nodes.map(node => node.id));

  for (const node of now.nodes) {
    const circle = circles.get(node.id);
    if (!circle) continue;
    set(circle.group, "class", node.role ? `${node.role} ${termClass(node.term)}` : "down");
    write(circle.role, stateOf(node));
    write(circle.term, node.role ? `term ${node.term}` : "");
    write(circle.note, node.isolated ? "✕ isolated" : "");
    drawRing(circle, node);
  }

  const connected = now.nodes.filter(isConnected).map(node => node.id);
  for (const { ends, line } of links) set(line, "class", ends.every(id => connected.includes(id)) ? "" : "cut");

  const texts = now.nodes.map(node => `Node ${node.id}: ${stateOf(node)}${node.isolated ? ", isolated" : ""}`);
  set(byId("stage"), "aria-label", texts.join(". "));
  drawMessages(now);
}

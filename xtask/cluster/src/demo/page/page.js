// Shows the cluster that `cargo xtask cluster` runs, and sends it commands.
// feed.rs describes the responses of GET /feed.
"use strict";

const token = location.hash.slice(1);
const still = matchMedia("(prefers-reduced-motion: reduce)");
const STORY_LINES_MAX = 60;

const byId = id => document.getElementById(id);
const list = words => words.join(", ").replace(/, ([^,]*)$/, " and $1");
const named = ids => (ids.length === 1 ? "node " : "nodes ") + list(ids);
const capital = text => text.charAt(0).toUpperCase() + text.slice(1);

/** Makes an element of HTML, or of SVG if the name begins with "svg:". Text never becomes markup. */
function make(name, attributes = {}, ...children) {
  const [, svg, tag] = name.match(/^(svg:)?(.*)$/);
  const space = `http://www.w3.org/${svg ? "2000/svg" : "1999/xhtml"}`;
  const element = document.createElementNS(space, tag);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children);
  return element;
}

/** Changes a text only if it differs, so that screen readers repeat nothing. */
function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Changes an attribute only if it differs, so that the browser draws nothing again. */
function set(element, name, value) {
  if (element.getAttribute(name) !== value) element.setAttribute(name, value);
}

const termClass = term => `term${term % 6}`;

// ---------------------------------------------------------------------------- The cluster

/** The nodes by id: what the feed says of them, and what was drawn for them. */
const nodes = new Map();
let slowMs = 0;

const all = () => [...nodes.values()];
const majority = () => Math.floor(nodes.size / 2) + 1;
const connected = () => all().filter(node => node.state === "running" && !node.isolated);
const broken = () => all().filter(node => node.state !== "running" || node.isolated);
/** The leader of the highest term. A node that is paused or isolated may only believe that it leads. */
function leader() {
  const leaders = connected().filter(node => node.role === "leader");
  return leaders.sort((a, b) => b.term - a.term)[0];
}

/** The term of an entry, or undefined if the node does not have it, or it is too old. */
function termAt(node, index) {
  if (index > node.last) return undefined;
  return node.recent.filter(([first]) => first <= index).pop()?.[1];
}

async function command(...lines) {
  for (const line of lines) {
    const answer = await fetch("do", { method: "POST", body: line, headers: { Authorization: `Bearer ${token}` } });
    if (!answer.ok) tell(Date.now(), `The command was refused: ${await answer.text()}`);
  }
}

/** The number in the last `demo = N` that anybody wrote from this page. */
let written = 0;
/** The writes that have no response yet. */
const unanswered = new Set();
const writeKey = () => `put demo ${++written}`;

function repair() {
  const lines = all().flatMap(({ id, state }) => ({ stopped: [`start ${id}`], paused: [`resume ${id}`] })[state] ?? []);
  return command("heal", ...lines);
}

// ---------------------------------------------------------------------------- What happened

function tell(at, text) {
  const time = new Date(at).toLocaleTimeString("en-GB");
  const line = make("span", {}, text);
  // A page that is opened later learns of entries after it has told newer events.
  const older = [...byId("story").children].find(item => item.dataset.at <= at);
  byId("story").insertBefore(make("li", { "data-at": at }, make("time", {}, time), line), older ?? null);
  while (byId("story").children.length > STORY_LINES_MAX) byId("story").lastChild.remove();
  return line;
}

function tellWrite({ at, write, key, value, error }) {
  // After a reload, the feed repeats these events.
  if (key === "demo" && value > written) written = Number(value);
  if (write === "asked") unanswered.add(value);
  else unanswered.delete(value);
  tell(at, {
    asked: `A client writes ${key} = ${value}.`,
    done: `The write ${key} = ${value} is committed: a majority stores it.`,
    // The terminal has all of the error.
    failed: `The write ${key} = ${value} failed: ${error?.replace(/^line \d+: | \(.*/g, "")}.`,
  }[write]);
}

/** The last node that was elected, and its term, until its process ends. */
let elected;

function tellLeader({ at, leads, term }) {
  elected = { id: leads, term };
  const election = elections.get(term);
  if (election) election.won = true;
  const voters = [...election?.votes.get(leads) ?? []];
  const by = voters.length > 1 ? `, with the votes of ${named(voters.sort())}` : "";
  tell(at, `Node ${leads} leads in term ${term}${by}.`);
}

function tellNode({ at, node, did }) {
  const who = `Node ${node}${elected?.id === node ? `, the leader of term ${elected.term},` : ""}`;
  tell(at, {
    started: `Node ${node} started again.`,
    resumed: `Node ${node} was resumed.`,
    paused: `${who} was paused.`,
    stopped: `${who} was stopped.`,
    isolated: `${who} was isolated.`,
    reconnected: `Node ${node} was reconnected.`,
  }[did]);
  if (did === "stopped" && elected?.id === node) elected = undefined;
}

/** The elections by term: who asked for votes, the voters of each candidate, and the line about it. */
const elections = new Map();
/** What was told already, because nodes repeat it. */
const told = new Set();

function tellOnce(at, text, key = text) {
  if (!told.has(key)) tell(at, text);
  told.add(key);
}

function tellVotes({ at, message, from, to, term, granted }) {
  // A pre-vote is about the next term.
  if (message <= 2) term += 1;
  if (message === 10) {
    tellOnce(at, `Node ${from} asked node ${to} to start an election at once.`, `${term}/${from}/${to}`);
  } else if (message === 1 || message === 3) {
    if (!elections.has(term)) elections.set(term, { asked: new Set(), votes: new Map(), line: tell(at, "") });
    const { asked, votes, line } = elections.get(term);
    asked.add(from);
    // A candidate votes for itself.
    if (message === 3 && !votes.has(from)) votes.set(from, new Set([from]));

    // A pre-vote changes no term. Only a node that wins it starts an election.
    const [askers, question] = votes.size
      ? [[...votes.keys()], `for votes in term ${term}`]
      : [[...asked], `whether an election for term ${term} could succeed (PreVote)`];
    write(line, `${capital(named(askers.sort()))} ${askers.length > 1 ? "ask" : "asks"} ${question}.`);
    if (message === 3) tellFailed(term - 1);
  } else if (granted && message === 4) {
    elections.get(term)?.votes.get(to)?.add(from);
  } else if (granted === false && lacksEntries(nodes.get(to), nodes.get(from))) {
    tellOnce(at, `Node ${from} refused to vote for node ${to}, whose log lacks newer entries.`, `${term}/${from}/${to}`);
  }
}

/** Says that nobody won the election of a term, now that there is another election. */
function tellFailed(term) {
  const { won, votes, line } = elections.get(term) ?? {};
  if (!won && votes?.size > 1) write(line, `Term ${term}: the votes were split, nobody won.`);
}

/** Whether a candidate cannot get the vote of a node, because that node has newer entries (paper section 5.4.1). */
function lacksEntries(candidate, voter) {
  // Nothing is known of the nodes as they were before this page was opened.
  if (!candidate || !voter) return false;
  const [theirs, ours] = [candidate, voter].map(node => termAt(node, node.last) ?? 0);
  return theirs < ours || (theirs === ours && candidate.last < voter.last);
}

function tellEvent(event) {
  if (event.message) tellVotes(event);
  else if (event.leads) tellLeader(event);
  else if (event.node) tellNode(event);
  else if (event.write) tellWrite(event);
  else {
    tell(event.at, `A command failed: ${event.error}`);
    // The button works again. After a reload, the feed repeats older errors.
    if (event.at > lesson.running) lesson.running = 0;
  }
}

/** Compares what a node says now with what it said before. */
function tellStatus(before, node) {
  const now = Date.now();
  if (node.state !== "running") return;
  if (before.role === "leader" && node.role !== "leader" && before.boot === node.boot) {
    const why = node.term > before.term ? `it heard of term ${node.term}` : "it cannot reach a quorum";
    tell(now, `Node ${node.id} stopped leading: ${why}.`);
  }
  const lost = [];
  for (let index = before.last; index > before.commit; index--) {
    const term = termAt(before, index);
    // Under load, an entry is soon too old for the status. That does not mean that it is gone.
    const isTooOld = index <= node.last && termAt(node, index) === undefined;
    if (term !== undefined && !isTooOld && term !== termAt(node, index)) lost.unshift(index);
  }
  if (lost.length) {
    const [entry, was] = lost.length === 1 ? ["entry", "was"] : ["entries", "were"];
    tell(now, `Node ${node.id} dropped ${entry} ${list(lost)}, which ${was} never committed: the leader has another log.`);
  }
}

// ---------------------------------------------------------------------------- Log entries

const ENTRIES_MAX = 256;
/** Entries that follow each other within this time are a burst. */
const BURST_GAP_MS = 1000;
/** How many entries of a burst get a line each. The others share one. */
const BURST_LINES_MAX = 10;

/** The newest entries of all logs. An index and a term identify an entry. */
const entries = new Map();
const entryAt = (index, term) => entries.get(`${index}/${term}`);
/** For each term, the last of its entries that is known to be committed. So are all before it. */
const committedUpTo = new Map();
let burst = { at: 0 };

function takeEntries(added) {
  for (const entry of added) entries.set(`${entry.index}/${entry.term}`, entry);
  for (const key of [...entries.keys()].slice(0, -ENTRIES_MAX)) entries.delete(key);
  all().forEach(noteCommitted);

  const news = [...entries.values()].filter(({ at, index, term }) => at && index <= committedUpTo.get(term));
  for (const entry of news.sort((a, b) => a.index - b.index)) {
    tellEntry(entry);
    entry.at = null;
  }
}

function noteCommitted({ recent, commit, last }) {
  recent.forEach(([first, term], position) => {
    const next = recent[position + 1]?.[0] ?? last + 1;
    const end = Math.min(commit, next - 1);
    if (end >= first) committedUpTo.set(term, Math.max(end, committedUpTo.get(term) ?? 0));
  });
}

/** Tells of a committed entry. A flood of them must not push the other events out. */
function tellEntry({ at, index, text }) {
  if (at - burst.at > BURST_GAP_MS) burst = { count: 0 };
  burst.at = at;
  burst.count += 1;

  if (burst.count <= BURST_LINES_MAX) {
    tell(at, `Entry ${index} is committed: ${text}.`);
  } else {
    if (!burst.line?.isConnected) burst.line = tell(at, "");
    write(burst.line, `More writes are committed, up to entry ${index}: ${text}.`);
  }
}

// ---------------------------------------------------------------------------- Exercises

const followers = () => connected().filter(node => node !== leader()).map(node => node.id);
const newLeader = then => leader()?.term > then.term;
const hollow = node => node.last > node.commit;

/** Whether a node has the exercise's write from the old leader. A health check adds entries too. */
function hasWrite(node, then) {
  const writes = [...entries.values()].filter(({ index, term, label }) => label === "demo" && index > then.last && term === then.term);
  return writes.some(({ index, term }) => termAt(node, index) === term);
}

/** Whether the old leader still accepts writes, and does not have the exercise's write yet. */
function canWriteStillArrive(then) {
  const node = nodes.get(then.leader);
  return node.role === "leader" && !hasWrite(node, then);
}

/** On an overloaded machine, the old leader can step down before the write arrives. */
function isWriteLate(then) {
  const node = nodes.get(then.leader);
  // The page learns what an entry contains only when the entry is durable.
  const isLogKnown = node.last <= then.last || entryAt(node.last, termAt(node, node.last));
  return ["follower", "candidate"].includes(node.role) && isLogKnown && !hasWrite(node, then);
}

// A step has a text, a button with its commands, a condition that ends it, and an explanation.
// With `needsWrite`, the exercise starts over if its write is late. `then` is the cluster as it was
// when the exercise began. Each text is one long line, which is easier to read and to change. The
// page shows an explanation together with the text of the next step: 350 characters fit without
// scrolling.
const LESSONS = [
  ["The leader fails", {
    text: then => `Node ${then.leader} leads: it sends heartbeats to the others. The ring around a node is its election timer, and each heartbeat refills it. What happens when no more heartbeats come?`,
    button: then => `Kill node ${then.leader}`,
    lines: then => [`kill ${then.leader}`],
    done: newLeader,
    learned: () => `The others noticed that the connection closed, so their rings emptied quickly. Node ${leader().id} asked for votes, and a majority agreed. Each election begins a new term, with one leader at most. Term ${leader().term} has its own colour: see the first entry of the new leader in the log below.`,
  }, {
    text: then => `Will node ${then.leader} lead again when it comes back?`,
    button: then => `Restart node ${then.leader}`,
    lines: then => [`start ${then.leader}`],
    done: then => nodes.get(then.leader).state === "running" && nodes.get(then.leader).term === leader()?.term,
    learned: () => `No. It heard of term ${leader().term}, which is higher than its own, so it follows node ${leader().id}.`,
  }],
  ["A minority cannot commit", {
    text: then => `A write is a new entry in the log. It is committed once a majority of the nodes stores it: ${majority()} of ${nodes.size}. Such a majority is called a quorum. Isolate nodes until no quorum is left, and write a key. Watch the log below.`,
    button: then => `Isolate ${named(then.most)}, and write`,
    lines: then => [...then.most.map(id => `isolate ${id}`), writeKey()],
    needsWrite: true,
    done: then => connected().every(node => hasWrite(node, then)),
    learned: then => `The new box is hollow: only ${named(connected().map(node => node.id))} can store the write, and that is not a quorum. So it is not committed, and the client gets no answer. Soon node ${then.leader} stops leading, because it cannot reach a quorum.`,
  }, {
    text: () => "Why a majority? Two majorities always have a node in common. So the parts of a partitioned cluster can never commit different entries.",
    button: () => "Reconnect all nodes",
    lines: () => ["heal"],
    done: then => leader()?.commit > then.last && !unanswered.size,
    learned: then => hasWrite(leader(), then)
      ? `The quorum is back. Node ${leader().id} leads and still had the entry in its log. Now the write is committed, and the client has its answer.`
      : `The quorum is back. It elected node ${leader().id}, which did not have the entry, so the entry was replaced. The client had no answer yet and repeated its write. Now the write is committed.`,
  }],
  ["An entry that is never committed", {
    text: then => `Now isolate only the leader, node ${then.leader}, and write a key to it. The others are still a quorum.`,
    button: then => `Isolate node ${then.leader}, and write`,
    lines: then => [`isolate ${then.leader}`, writeKey()],
    needsWrite: true,
    done: then => newLeader(then) && hollow(nodes.get(then.leader)) && !canWriteStillArrive(then),
    learned: then => `Node ${then.leader} has a hollow entry of term ${then.term}. The others elected node ${leader().id} in term ${leader().term}, and the client repeats its write there.`,
  }, {
    text: then => `Two logs differ now. What will become of the hollow entry when node ${then.leader} is back?`,
    button: then => `Reconnect node ${then.leader}`,
    lines: () => ["heal"],
    done: then => !hollow(nodes.get(then.leader)) && nodes.get(then.leader).term === leader()?.term,
    learned: then => `It is gone: node ${then.leader} replaced it by the entries of the leader. Only uncommitted entries can be lost. A committed entry is stored by a majority, and a candidate needs a vote from that majority. Nodes refuse to vote for a candidate whose log lacks newer entries.`,
  }],
  ["A slow follower", {
    text: then => `A paused process acts like a machine that is slow or overloaded. Pause node ${then.follower}, and write three keys. Does the cluster wait for it?`,
    button: then => `Pause node ${then.follower}, and write`,
    lines: then => [`pause ${then.follower}`, writeKey(), writeKey(), writeKey()],
    done: then => leader()?.commit >= then.last + 3,
    learned: () => "No. A quorum is enough, so one slow follower delays nobody.",
  }, {
    text: then => `Node ${then.follower} lacks the new entries now. How does it get them?`,
    button: then => `Resume node ${then.follower}`,
    lines: then => [`resume ${then.follower}`],
    done: then => nodes.get(then.follower).last === leader()?.last,
    learned: () => "The leader looked for the last entry that both logs have, and sent all entries after it.",
  }],
  ["A planned change", {
    text: then => `Before you restart the machine of the leader, move leadership to another node. Then the cluster works almost without a gap.`,
    button: then => `Make node ${then.follower} leader`,
    lines: then => [`transfer ${then.follower}`],
    done: newLeader,
    learned: () => `Node ${leader().id} won an ordinary election, so there is a new term ${leader().term}. The old leader told it not to wait for its election timer. That was the last exercise. Now break the cluster in your own way, with the buttons below.`,
  }],
];

/** `running` is when the button was clicked, or 0. `learned` explains the step before this one. */
const lesson = { number: 0, step: 0, then: undefined, running: 0, learned: "" };

function openLesson(number, learned = "") {
  Object.assign(lesson, { number, step: 0, then: undefined, running: 0, learned });
  drawLesson();
}

function clusterNow() {
  const now = leader(), others = followers();
  const most = others.slice(0, nodes.size - majority() + 1);
  return now && { leader: now.id, term: now.term, last: now.last, most, follower: others.at(-1) };
}

function drawLesson() {
  const [title, ...steps] = LESSONS[lesson.number];
  if (lesson.then && ![lesson.then.leader, lesson.then.follower].every(id => nodes.has(id))) openLesson(lesson.number);
  if (lesson.running && steps[lesson.step].needsWrite && isWriteLate(lesson.then)) {
    return openLesson(lesson.number, `The write came too late: node ${lesson.then.leader} had already stopped leading. Try again.`);
  }
  if (lesson.running && steps[lesson.step].done(lesson.then)) {
    lesson.learned = steps[lesson.step].learned(lesson.then);
    lesson.running = 0;
    lesson.step += 1;
  }
  const step = steps[lesson.step];
  const then = lesson.then ?? clusterNow();
  let text = "", button = "";
  if (nodes.size < 3) text = "The exercises need three nodes: cargo xtask cluster --nodes 3";
  else if (!lesson.then && broken().length) [text, button] = ["First, all nodes have to work.", "Repair everything"];
  else if (!then) text = "There is no leader yet.";
  else if (!lesson.then && step.needsWrite && unanswered.size) text = "An earlier write has no answer yet.";
  else if (step) [text, button] = [step.text(then), lesson.running ? "Watch …" : step.button(then)];

  write(byId("lesson-title"), `Exercise ${lesson.number + 1} of ${LESSONS.length}: ${title}`);
  write(byId("lesson-learned"), lesson.learned);
  write(byId("lesson-text"), text);
  write(byId("lesson-do"), button);
  byId("lesson-do").hidden = !button;
  byId("lesson-do").disabled = lesson.running;
  byId("lesson-again").hidden = !lesson.then;
  byId("lesson-back").disabled = lesson.number === 0;
  byId("lesson-next").disabled = lesson.number === LESSONS.length - 1;
  byId("lesson-next").classList.toggle("main", !step && lesson.number < LESSONS.length - 1);
}

function runLesson() {
  if (!lesson.then && broken().length) return repair();
  lesson.then ??= clusterNow();
  const step = LESSONS[lesson.number][lesson.step + 1];
  const lines = step.lines(lesson.then);
  lesson.running = Date.now();
  drawLesson();
  return command(...lines);
}

// ---------------------------------------------------------------------------- The picture

const HEIGHT = 340;
const RADIUS = 39;
/** The most entries of a log that are shown. The status of a node has the terms of that many. */
const COLUMNS_MAX = 32;
/** The least width of the box of an entry without a key, and of one for a session. It includes the gap. */
const PLAIN_BOX_PX = 34;
const SESSION_BOX_PX = 8;
const GAP_PX = 4;
/** The most letters of a key in a box, and the width of each. */
const LETTERS_MAX = 10;
const LETTER_PX = 7.5;
/** The width of a digit in the index above a box. */
const DIGIT_PX = 10;
/** What was drawn for each node, by its id. */
const drawn = new Map();

/** Stretches numbers to a range. Equal ones go to its middle. */
function spread(numbers, from, to) {
  const [least, most] = [Math.min(...numbers), Math.max(...numbers)];
  return numbers.map(number => most - least < 0.01 ? (from + to) / 2 : from + (to - from) * (number - least) / (most - least));
}

/** Draws everything that changes only with the number of nodes. */
function layOut() {
  for (const id of ["links", "nodes", "rows", "indexes"]) byId(id).replaceChildren();
  drawn.clear();
  document.body.style.setProperty("--nodes", nodes.size);
  const ids = [...nodes.keys()].sort((a, b) => a - b);
  const angle = at => 2 * Math.PI * at / ids.length - (ids.length === 2 ? Math.PI : Math.PI / 2);
  const { width, height } = byId("stage").getBoundingClientRect();
  const wide = Math.min(760, Math.max(360, HEIGHT * width / height));
  byId("stage").setAttribute("viewBox", `0 0 ${wide} ${HEIGHT}`);
  const xs = spread(ids.map((_, at) => Math.cos(angle(at))), 56, wide - 56);
  const ys = spread(ids.map((_, at) => Math.sin(angle(at))), 50, HEIGHT - 70);
  ids.forEach((id, at) => drawn.set(id, { x: xs[at], y: ys[at] }));
  for (const [a, from] of drawn) {
    for (const [b, to] of drawn) {
      if (a >= b) continue;
      const line = make("svg:line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y });
      byId("links").append(line);
      (from.lines ??= new Map()).set(b, line);
    }
  }
  for (const [id, place] of drawn) {
    drawNode(id, place);
    drawRow(id, place);
  }
  for (let at = 0; at < COLUMNS_MAX; at++) byId("indexes").append(make("span"));
}

function drawNode(id, place) {
  const text = (y, name, content = "") => make("svg:text", { y, class: name }, content);
  place.ring = make("svg:circle", { class: "ring", r: RADIUS + 8, pathLength: 1 });
  [place.role, place.term, place.note] = [text(10, "role"), text(25, "term"), text(RADIUS + 26, "note")];
  place.group = make("svg:g", { transform: `translate(${place.x} ${place.y})` },
    make("svg:circle", { class: "body", r: RADIUS }), make("svg:circle", { class: "track", r: RADIUS + 8 }), place.ring,
    text(-8, "name", id), place.role, place.term, place.note);
  byId("nodes").append(place.group);
}

function drawRow(id, place) {
  place.entries = Array.from({ length: COLUMNS_MAX }, () => make("i", {}, make("b"), make("span")));
  place.log = make("div", { class: "log", role: "img" }, ...place.entries);
  place.far = make("small", { hidden: "" });
  place.state = make("small");
  place.buttons = Array.from({ length: 4 }, () => {
    const button = make("button");
    button.onclick = () => command(button.value);
    return button;
  });
  byId("rows").append(make("tr", {},
    make("th", { scope: "row" }, make("b", {}, `Node ${id}`), " ", place.state),
    make("td", {}, place.log, place.far),
    make("td", {}, make("div", { class: "actions" }, ...place.buttons))));
}

const stateOf = node => (node.state === "running" ? node.role : node.state);

/** The end of a label. Keys in one folder differ only there. */
function shortLabel(entry) {
  const letters = [...(entry?.label ?? "")];
  return (letters.length > LETTERS_MAX ? ["…", ...letters.slice(1 - LETTERS_MAX)] : letters).join("");
}

/** The width of an index, which is that of its widest entry in any log. */
function columnWidth(index, plain) {
  const known = all().map(node => entryAt(index, termAt(node, index))).filter(Boolean);
  if (known.length && known.every(entry => entry.session)) return SESSION_BOX_PX;
  return Math.max(plain, ...known.map(entry => PLAIN_BOX_PX + shortLabel(entry).length * LETTER_PX));
}

/** The newest indexes that fit, each with its width. */
function chooseColumns() {
  const last = Math.max(1, ...all().map(node => node.last));
  const plain = Math.max(PLAIN_BOX_PX, String(last).length * DIGIT_PX);
  const columns = [];
  let free = byId("indexes").clientWidth;

  for (let index = last; index > 0 && columns.length < COLUMNS_MAX; index--) {
    const width = columnWidth(index, plain);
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

function draw() {
  if (drawn.size !== nodes.size || all().some(node => !drawn.has(node.id))) layOut();
  const columns = chooseColumns();
  byId("logs").style.setProperty("--columns", columns.map(({ width }) => `minmax(0, ${width - GAP_PX}fr)`).join(" "));
  [...byId("indexes").children].forEach((cell, at) => {
    cell.hidden = !columns[at];
    write(cell, columns[at]?.width > SESSION_BOX_PX ? String(columns[at].index) : "");
  });
  for (const node of all()) {
    const place = drawn.get(node.id);
    const state = stateOf(node);
    set(place.group, "class", `${state} ${node.state === "running" ? "" : "down"} ${termClass(node.term)}`);
    write(place.role, state);
    write(place.term, node.term ? `term ${node.term}` : "");
    write(place.note, node.isolated ? "✕ isolated" : "");
    write(place.state, node.isolated ? `${state}, isolated` : state);
    for (const [other, line] of place.lines ?? []) {
      const cut = [node, nodes.get(other)].some(end => end.isolated || end.state !== "running");
      set(line, "class", cut ? "cut" : "");
    }
    drawEntries(node, place, columns);
    drawButtons(node, place);
  }
  drawVerdict();
  drawLesson();
}

function drawEntry(box, node, index) {
  const term = termAt(node, index);
  const entry = entryAt(index, term);
  const marks = term === undefined ? "none" : `${termClass(term)}${index <= node.commit ? " committed" : ""}`;
  set(box, "class", `entry ${marks}${entry?.deletes ? " deletes" : ""}`);
  set(box, "title", entry ? `Entry ${index}: ${entry.text}` : "");
  write(box.firstChild, entry?.session ? "" : String(term ?? ""));
  write(box.lastChild, shortLabel(entry));
}

function drawEntries(node, place, columns) {
  place.entries.forEach((box, at) => {
    box.hidden = !columns[at];
    if (columns[at]) drawEntry(box, node, columns[at].index);
  });
  const first = columns[0].index;
  const withKeys = place.entries.filter(box => !box.hidden && box.lastChild.textContent).map(box => box.title);
  const summary = [`Entries up to ${node.last}, committed up to ${node.commit}`, ...withKeys].join(". ");
  set(place.log, "aria-label", summary);
  place.log.hidden = node.last < first;
  place.far.hidden = node.last >= first;
  // The page learns about a log only while its node runs.
  const isUnknown = node.state === "stopped" && !node.last;
  write(place.far, isUnknown ? "The log is on the disk of this node." : `This log ends at entry ${node.last}.`);
}

function drawButtons(node, place) {
  const { id, state, isolated } = node;
  const down = state === "stopped";
  const buttons = [
    down ? ["Restart", "start"] : ["Kill", "kill"],
    state === "paused" ? ["Resume", "resume"] : ["Pause", "pause", down],
    isolated ? ["Reconnect", "heal"] : ["Isolate", "isolate", down],
    ["Make leader", "transfer", state !== "running" || isolated || !leader() || leader() === node],
  ];
  buttons.forEach(([label, verb, disabled = false], at) => {
    const button = place.buttons[at];
    if (button.value !== `${verb} ${id}`) {
      write(button, label);
      button.value = `${verb} ${id}`;
      button.ariaLabel = `${label}: node ${id}`;
    }
    button.disabled = disabled;
  });
}

function drawVerdict() {
  const spare = connected().length - majority();
  const now = leader();
  const tolerance = further => `Tolerates ${["no", "one"][spare] ?? spare} ${further}${spare > 1 ? "failures" : "failure"}.`;
  const [look, text] = spare < 0
    ? ["bad", `✕ No quorum: ${connected().length} of ${nodes.size} nodes are connected, and ${majority()} are needed`]
    : !now ? ["warn", "▲ No leader at this moment: an election is on its way"]
    : broken().length ? ["warn", `▲ Degraded: node ${now.id} leads in term ${now.term}. ${tolerance("further ")}`]
    : ["good", `● Healthy: node ${now.id} leads in term ${now.term}. ${tolerance("")}`];
  byId("verdict").className = look;
  write(byId("verdict"), text);
  byId("repair").hidden = !broken().length;
  const picture = all().map(node => `node ${node.id}: ${stateOf(node)}, term ${node.term}${node.isolated ? ", isolated" : ""}`);
  set(byId("stage"), "aria-label", capital(picture.join("; ")));
}

/** Empties the rings. */
function drawRings() {
  for (const node of all()) {
    const place = drawn.get(node.id);
    if (!place) continue;
    const waits = node.state === "running" && node.role !== "leader" && node.full;
    const left = waits ? Math.min(1, Math.max(0, (node.electionAt - Date.now()) / node.full)) : 0;
    set(place.ring, "stroke-dasharray", `${left.toFixed(2)} 2`);
  }
}

// ---------------------------------------------------------------------------- Messages

// By the number of the message in wire_format.rs: name, shape, and its place in an exchange.
const MESSAGES = {
  1: ["PreVote", "vote", 0], 2: ["response", "answer", 1], 3: ["RequestVote", "vote", 2], 4: ["response", "answer", 3],
  5: ["AppendEntries", "append", 0], 6: ["response", "answer", 1], 7: ["heartbeat", "heartbeat", 0], 8: ["response", "answer", 1],
  9: ["InstallSnapshot", "append", 0], 10: ["TimeoutNow", "vote", 0], 13: ["not a member", "answer", 1],
  14: ["survey", "vote", 0], 15: ["response", "answer", 1],
};
const TRAVEL_MS = 420;
const FRAME_MS = 50;

/** The messages that are on their way in the picture. */
const moving = new Set();

const shapeOf = name => make("svg:use", { href: `#${name}` });

function showMessage({ at: sentAt, message, from, to, term, granted, count, lost }) {
  const [, shape, turn] = MESSAGES[message] ?? [];
  const [a, b] = [drawn.get(from), drawn.get(to)];
  if (!shape || !a || !b || document.hidden) return;
  const length = Math.hypot(b.x - a.x, b.y - a.y);
  const [dx, dy] = [(b.x - a.x) / length, (b.y - a.y) / length];
  const start = RADIUS + 8, end = lost ? length / 2 : length - start;
  const place = part => {
    const way = start + (end - start) * part;
    // Each direction has a lane of its own.
    return `translate(${(a.x + dx * way - dy * 6).toFixed(1)} ${(a.y + dy * way + dx * 6).toFixed(1)})`;
  };
  const dot = make("svg:g", { class: termClass(term) }, shapeOf(granted == null ? shape : granted ? "yes" : "no"));
  if (shape === "append" && count > 1) dot.append(make("svg:text", { y: -10 }, `${count} ×`));
  // At full speed all messages of an exchange come at once: show them one after the other.
  const travel = slowMs || TRAVEL_MS;
  const delay = slowMs ? Math.min(0, sentAt - Date.now()) : turn * travel;
  moving.add({ dot, place, lost, travel, starts: performance.now() + delay });
}

/** Draws less often than the screen does, because the nodes need the CPU, too. */
function moveMessages() {
  for (const message of moving) {
    const { dot, place, lost, travel, starts } = message;
    const part = (performance.now() - starts) / travel;
    if (part < 0) continue;
    if (!dot.parentNode) byId("messages").append(dot);
    set(dot, "transform", place(Math.min(1, part)));
    // A cross stays for a moment where a message got lost.
    if (lost && part > 1 && !message.crossed) {
      dot.replaceChildren(shapeOf("no"));
      message.crossed = true;
    }
    if (part > (lost ? 3 : 1)) {
      dot.remove();
      moving.delete(message);
    }
  }
  setTimeout(moveMessages, FRAME_MS);
}

/** Shows messages as text, for those who want no motion. */
function writeMessages(events) {
  const lines = events.map(({ message, from, to }) => MESSAGES[message] && `${from} → ${to} ${MESSAGES[message][0]}`);
  if (lines.length) write(byId("traffic"), `Messages: ${[...new Set(lines)].filter(Boolean).join(", ")}`);
}

// ---------------------------------------------------------------------------- The status block

const COPIED_TAGS = /^(caption|code|dd|div|dl|dt|li|p|span|table|tbody|td|th|thead|tr|ul)$/i;
const COPIED_ATTRIBUTES = ["class", "colspan", "scope"];
const STATUS_EVERY_MS = 2000;
/** The leader sends heartbeats for each of these requests. In slow motion, they would hide its own rhythm. */
const SLOW_STATUS_EVERY_MS = 10_000;

/** Copies text, lists and tables from the status page of a node, but nothing that can act. */
function copyOf(part) {
  if (part.nodeType === Node.TEXT_NODE) return part.data;
  if (!COPIED_TAGS.test(part.nodeName)) return "";
  const attributes = COPIED_ATTRIBUTES.filter(name => part.hasAttribute(name)).map(name => [name, part.getAttribute(name)]);
  return make(part.nodeName.toLowerCase(), Object.fromEntries(attributes), ...[...part.childNodes].map(copyOf));
}

function drawStatus(html) {
  const main = new DOMParser().parseFromString(html, "text/html").querySelector("main");
  const node = all().find(({ id }) => String(id) === main?.dataset.node);
  byId("status").hidden = !node;
  if (!node) return;
  // The nodes have the style sheet, too. Before one has responded, there is nothing to load.
  if (!byId("status-style").href) byId("status-style").href = "status.css";
  byId("status-link").href = `http://${node.address}/`;
  byId("keys-link").href = `http://${node.address}/keys`;
  write(byId("status-link"), `node ${node.id}`);
  byId("status-block").replaceChildren(...[...main.childNodes].map(copyOf));
}

async function followStatus() {
  for (;;) {
    // A new block would take away what somebody selects to copy it.
    if (!document.hidden && getSelection().isCollapsed) {
      drawStatus(await fetch("status").then(answer => answer.text()).catch(() => ""));
    }
    await new Promise(resolve => setTimeout(resolve, slowMs ? SLOW_STATUS_EVERY_MS : STATUS_EVERY_MS));
  }
}

// ---------------------------------------------------------------------------- The feed

/** By how much the time of an election seems to change although the timer was not set again. */
const TIMER_TOLERANCE_MS = 100;
const UNKNOWN = { role: "starting", term: 0, last: 0, commit: 0, recent: [] };

function update(before, { id, state, isolated, address, status, status_at: statusAt }) {
  const node = { ...before, ...status, id, state, isolated, address };
  // A candidate first asks whether it would win, without a new term.
  if (node.role === "pre-candidate") node.role = "candidate";
  if (status?.election_in_ms != null) {
    node.electionAt = statusAt + status.election_in_ms;
    // Each heartbeat sets the timer to a new random time, at least the election timeout. That is a
    // full ring. If the connection to the leader closes, the node sets it to less.
    const isSet = Math.abs(node.electionAt - (before.electionAt ?? 0)) > TIMER_TOLERANCE_MS;
    if (isSet && status.election_in_ms > status.election_timeout_ms * 0.8) node.full = status.election_in_ms;
  }
  return node;
}

function take(feed) {
  slowMs = feed.slow_ms;
  write(byId("pace"), slowMs ? `slow motion: a message takes ${slowMs} ms`
    : "full speed; restart with --slow to follow each message");
  const messages = feed.events.filter(event => event.message);
  // The reason for a rejected vote is in the logs as they were before these events.
  feed.events.forEach(tellEvent);
  const before = new Map(nodes);
  nodes.clear();
  for (const node of feed.nodes) {
    nodes.set(node.id, update(before.get(node.id) ?? UNKNOWN, node));
  }
  for (const node of all()) tellStatus(before.get(node.id) ?? UNKNOWN, node);
  takeEntries(feed.entries);
  draw();
  drawRings();
  byId("traffic").hidden = !still.matches;
  if (still.matches) writeMessages(messages);
  else messages.filter(event => event.at > Date.now() - 1000).forEach(showMessage);
}

async function follow() {
  for (let last = 0; ;) {
    const feed = await fetch(`feed?after=${last}`).then(answer => answer.json()).catch(() => undefined);
    document.querySelector("main").inert = !feed;
    if (feed) {
      last = feed.last;
      take(feed);
    } else {
      byId("repair").hidden = true;
      byId("verdict").className = "bad";
      write(byId("verdict"), "✕ The cluster has ended. Start it again, and open the address that the terminal shows.");
    }
    // Under load there always is an event, and the nodes need the CPU, too.
    await new Promise(resolve => setTimeout(resolve, feed ? (slowMs ? 80 : 150) : 1000));
  }
}

byId("repair").onclick = repair;
byId("write").onclick = () => command(writeKey());
byId("lesson-do").onclick = runLesson;
byId("lesson-again").onclick = () => openLesson(lesson.number);
byId("lesson-back").onclick = () => openLesson(lesson.number - 1);
byId("lesson-next").onclick = () => openLesson(lesson.number + 1);
addEventListener("resize", () => drawn.clear());
// The token is another one for each cluster, so an exercise never continues on another cluster.
addEventListener("pagehide", () => sessionStorage.setItem(token, JSON.stringify(lesson)));
Object.assign(lesson, JSON.parse(sessionStorage.getItem(token)));
moveMessages();
follow();
followStatus();

// Leads through the exercises. Each tab has its own progress, which survives a reload.

import { brokenNodes, leaderOf, quorumOf } from "./cluster.js";
import { repair, send, token } from "./commands.js";
import { byId, enable, onEachClick, onPress, set, write } from "./dom.js";
import { EXERCISES, retryText } from "./exercises.js";

/**
 * @typedef {object} Progress
 * @property {number} exercise
 * @property {number} step
 * @property {Start} [start] Undefined until the first step has begun.
 * @property {Start} [offered] The cluster for which the first step was last offered.
 * @property {number} since The number of the last action before this step.
 * @property {boolean} isRunning Whether the commands of the step were given.
 * @property {string} result The result of the step before, or why the exercise has started over.
 */

/**
 * @param {number} exercise
 * @returns {Progress}
 */
const beginningOf = (exercise, result = "") => ({ exercise, step: 0, since: 0, isRunning: false, result });

/**
 * @param {Start} start
 * @returns {Progress}
 */
const begunWith = start => ({ ...beginningOf(progress.exercise), start, since: start.n, isRunning: true });

/** @param {Picture} now */
const needsRepair = now => brokenNodes(now).some(node => now.voters.includes(node.id));

/** @type {Progress} */
let progress = JSON.parse(sessionStorage.getItem(token) ?? "null") ?? beginningOf(0);
/** What the main button does. @type {(() => unknown) | undefined} */
let mainAction;
/** @type {Picture | undefined} */
let lastPicture;

/** @param {Progress} next */
function moveTo(next) {
  progress = next;
  if (lastPicture) drawGuide(lastPicture);
}

/** @param {string} reason */
const startingOver = reason => beginningOf(progress.exercise, `${reason} So the exercise starts over.`);

/**
 * Why a running exercise cannot continue, if that is so.
 * @param {Step} step
 * @param {Start} start
 * @param {Picture} now
 */
function findObstacle(step, start, now) {
  for (const action of now.actions.filter(({ n }) => n > progress.since)) {
    if ("was" in action && !step.changes(start).includes(`${action.node} ${action.was}`)) {
      return `Node ${action.node} was ${action.was}, which this step does not expect.`;
    }
    if ("error" in action) return `The command \`${action.command}\` failed: ${action.error}.`;
  }

  const failed = step.writes?.(start, now).find(({ error }) => error);
  if (failed) return `The client gave up on the write of ${failed.key}: ${failed.error}.`;
  if (String(now.voters) !== String(start.voters)) return "The voters have changed.";
  return step.obstacle?.(start, now);
}

/**
 * Begins the exercise if the user has done what its first step offered, such as with `kill leader`
 * in the terminal. A step with writes needs its button.
 * @param {Step} step
 * @param {Picture} now
 * @returns {Progress}
 */
function awaitStart(step, now) {
  const { offered } = progress;
  if (offered && !step.writes) {
    const action = now.actions.find(({ n }) => n > offered.n);
    if (action && "was" in action && step.changes(offered).includes(`${action.node} ${action.was}`)) return begunWith(offered);
  }

  const start = findStart(now);
  return needsRepair(now) || typeof start === "string" ? progress : { ...progress, offered: start };
}

/**
 * The progress after this picture.
 * @param {Picture} now
 * @returns {Progress}
 */
function advance(now) {
  const { start } = progress;
  const step = EXERCISES[progress.exercise].steps[progress.step];
  if (!step) return progress;
  if (!start) return awaitStart(step, now);

  const obstacle = findObstacle(step, start, now);
  if (obstacle) return startingOver(obstacle);

  // The user may also make the step's changes with other buttons, or in the terminal.
  const changes = now.actions.filter(action => action.n > progress.since && "was" in action);
  const isChanged = changes.length >= step.changes(start).length;
  const result = isChanged && step.result(start, now);
  if (!result) return { ...progress, isRunning: progress.isRunning || isChanged };
  return { ...progress, step: progress.step + 1, since: now.last, isRunning: false, result };
}

/**
 * The cluster as an exercise would find it, or why none can begin.
 * @param {Picture} now
 * @returns {Start | string}
 */
function findStart(now) {
  const { voters } = now;
  const leader = leaderOf(now);
  if (!leader) return "There is no leader yet.";
  if (voters.length < 3) return "The exercises need three voters. Type `add` into the demo's terminal to add one.";
  if (now.writes.some(({ waits }) => waits)) return "An earlier write has no response yet.";

  const followers = now.nodes.filter(node => node.role === "follower" && node.term === leader.term).map(node => node.id);
  const others = voters.filter(id => id !== leader.id);
  const missing = others.find(id => !followers.includes(id));
  if (missing) return `Node ${missing} does not follow the leader yet.`;

  const most = others.slice(0, voters.length - quorumOf(voters) + 1);
  return { n: now.last, leader: leader.id, term: leader.term, voters, follower: others[others.length - 1], most };
}

/**
 * @param {Step} step
 * @param {Start} start
 */
async function runStep(step, start) {
  moveTo(progress.start ? { ...progress, isRunning: true } : begunWith(start));

  const isSent = await send(...step.commands(start));
  if (!isSent) moveTo(startingOver("The demo did not get the command."));
}

/**
 * The text below the last result, and the main button.
 * @param {Picture} now
 * @returns {{text: string, button: string, action?: () => unknown}}
 */
function currentOffer(now) {
  const step = EXERCISES[progress.exercise].steps[progress.step];
  if (!step) {
    const next = (progress.exercise + 1) % EXERCISES.length;
    const text = progress.start ? retryText(progress.start, now) : "";
    return { text, button: next ? "Next exercise" : "First exercise", action: () => moveTo(beginningOf(next)) };
  }
  if (!progress.start && needsRepair(now)) {
    return { text: "First, all nodes have to work.", button: "Repair everything", action: () => repair(now) };
  }

  const start = progress.start ?? findStart(now);
  if (typeof start === "string") return { text: start, button: "Wait …" };
  if (progress.isRunning) return { text: step.text(start), button: "Watch …" };
  return { text: step.text(start), button: step.button(start), action: () => runStep(step, start) };
}

/** @param {Picture} now */
export function drawGuide(now) {
  lastPicture = now;
  progress = advance(now);
  sessionStorage.setItem(token, JSON.stringify(progress));

  const { exercise, start, result } = progress;
  const offer = currentOffer(now);
  mainAction = offer.action;
  write(byId("exercise-title"), `Exercise ${exercise + 1} of ${EXERCISES.length}: ${EXERCISES[exercise].title}`);
  write(byId("exercise-result"), result);
  set(byId("exercise-result"), "class", start ? "" : "interrupted");
  write(byId("exercise-text"), offer.text);
  write(byId("exercise-do"), offer.button);

  enable(byId("exercise-do"), Boolean(mainAction));
  enable(byId("exercise-again"), Boolean(start));
  enable(byId("exercise-back"), exercise > 0);
  enable(byId("exercise-next"), exercise < EXERCISES.length - 1);
}

onPress(byId("exercise-do"), () => mainAction?.());
onPress(byId("exercise-again"), () => moveTo(beginningOf(progress.exercise)));
onEachClick(byId("exercise-back"), () => moveTo(beginningOf(progress.exercise - 1)));
onEachClick(byId("exercise-next"), () => moveTo(beginningOf(progress.exercise + 1)));

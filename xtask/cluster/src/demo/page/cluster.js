// Answers questions about a picture of the cluster. Nothing here has a state.

/** @param {number[]} voters */
export const quorumOf = voters => Math.floor(voters.length / 2) + 1;

/** @param {RaftNode} node */
export const isConnected = node => node.state === "running" && !node.isolated;

/** @param {Picture} now */
export const brokenNodes = now => now.nodes.filter(node => !isConnected(node));

/** @param {Picture} now */
export const connectedVoters = now => now.nodes.filter(node => isConnected(node) && now.voters.includes(node.id));

/** @param {Picture} now */
const hasQuorum = now => connectedVoters(now).length >= quorumOf(now.voters);

/**
 * The connected leader of the newest term. A node of an older term only believes that it leads.
 * @param {Picture} now
 */
export function leaderOf(now) {
  const connected = now.nodes.filter(isConnected);
  const term = Math.max(...connected.map(node => node.term));
  return connected.find(node => node.role === "leader" && node.term === term);
}

/**
 * The term of an entry, or undefined if the node does not have it, or it is too old.
 * @param {RaftNode} node
 * @param {number} index
 */
export function termAt(node, index) {
  return index > node.last ? undefined : node.recent.findLast(([first]) => first <= index)?.[1];
}

/**
 * What a node is doing, in one word.
 * @param {RaftNode} node
 */
export const stateOf = node => (node.state === "running" ? (node.role ?? "unknown") : node.state);

/** @param {Picture} now */
function countConnected(now) {
  const needed = quorumOf(now.voters);
  return `${connectedVoters(now).length} of ${now.voters.length} voters connected, ${needed} needed`;
}

/**
 * Whether the cluster works.
 * @param {Picture} now
 * @returns {[look: string, text: string]}
 */
export function verdictOf(now) {
  if (!now.voters.length) return ["warn", "▲ Unknown: no node has responded yet"];
  if (!hasQuorum(now)) return ["bad", `✕ No quorum: ${countConnected(now)}`];

  const leader = leaderOf(now);
  if (!leader) return ["warn", "▲ No leader at this moment"];

  const working = connectedVoters(now).filter(node => node.role).length;
  const spare = Math.max(0, working - quorumOf(now.voters));
  const leads = `node ${leader.id} leads in term ${leader.term}`;
  const count = ["no", "one"][spare] ?? spare;
  const failures = spare > 1 ? "failures" : "failure";
  return working < now.voters.length
    ? ["warn", `▲ Degraded: ${leads}. Tolerates ${count} further ${failures}.`]
    : ["good", `● Healthy: ${leads}. Tolerates ${count} ${failures}.`];
}

/**
 * Says what the page's writes wait for. Empty if none waits.
 * @param {Picture} now
 */
export function waitingText(now) {
  const [first, ...later] = now.writes.filter(write => write.waits);
  if (!first) return "";

  let reason = "until a quorum stores it";
  if (!hasQuorum(now)) reason = `for a quorum: ${countConnected(now)}`;
  else if (!leaderOf(now)) reason = "for a leader";
  const others = later.length ? ` Further writes that wait: ${later.length}.` : "";
  return `The write of ${first.key} waits ${reason}.${others}`;
}

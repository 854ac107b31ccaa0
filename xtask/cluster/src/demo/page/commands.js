// Talks to the demo. page_command.rs lists the commands.

import { brokenNodes } from "./cluster.js";

/** The secret in the page's address. Each run of the demo has another one. */
export const token = location.hash.slice(1);
const headers = { Authorization: `Bearer ${token}` };
/** A suspended demo still accepts connections, but never responds. */
const FEED_TIMEOUT_MS = 10_000;

/**
 * Fetches the picture, with the messages after number `after`. Undefined if the demo of this
 * address does not run.
 * @param {number} after
 * @returns {Promise<Picture | undefined>}
 */
export async function fetchPicture(after) {
  try {
    const response = await fetch(`feed?after=${after}`, { headers, signal: AbortSignal.timeout(FEED_TIMEOUT_MS) });
    return response.ok ? await response.json() : undefined;
  } catch {
    return undefined;
  }
}

/**
 * Sends commands. Their effects and their errors appear in a later picture.
 * @param {string[]} lines
 * @returns {Promise<boolean>} Whether the demo has taken them.
 */
export function send(...lines) {
  const request = fetch("do", { method: "POST", body: lines.join("\n"), headers, keepalive: true });
  return request.then(response => response.ok, () => false);
}

/**
 * Reconnects, resumes and restarts all nodes.
 * @param {Picture} now
 */
export function repair(now) {
  const down = brokenNodes(now).filter(node => node.state !== "running");
  return send("heal", ...down.map(node => `start ${node.id}`));
}

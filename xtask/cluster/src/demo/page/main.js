// Shows the cluster that `cargo xtask cluster` runs. The demo sends a whole picture several times a
// second, and the page is drawn from the newest one alone.

import { brokenNodes, isConnected, leaderOf, verdictOf, waitingText } from "./cluster.js";
import { fetchPicture, repair, send } from "./commands.js";
import { byId, enable, onEachClick, onPress, set, write } from "./dom.js";
import { drawGuide } from "./guide.js";
import { drawLogs } from "./logs.js";
import { drawStage } from "./stage.js";
import { drawStory } from "./story.js";

const POLL_MS = 150;
/** In slow motion, a message must be shown before it has arrived. */
const SLOW_POLL_MS = 80;
const ENDED_POLL_MS = 1000;
const ENDED_TEXT = "✕ No cluster runs at this address. Start the demo, and open the address that its terminal shows.";

/** @type {Picture | undefined} */
let picture;

/**
 * Links to the web UI of the leader, or else of a connected node.
 * @param {Picture} now
 */
function drawLinks(now) {
  const node = leaderOf(now) ?? now.nodes.find(isConnected);
  byId("operator").hidden = !node;
  if (!node) return;

  set(byId("status-link"), "href", `http://${node.address}/`);
  set(byId("keys-link"), "href", `http://${node.address}/keys`);
}

/** @param {Picture | undefined} now */
function draw(now) {
  const [look, verdict] = now ? verdictOf(now) : ["bad", ENDED_TEXT];
  set(byId("verdict"), "class", look);
  write(byId("verdict"), verdict);
  byId("repair").hidden = !now || !brokenNodes(now).length;
  byId("main").hidden = !now;
  if (!now) return;

  document.body.style.setProperty("--nodes", String(now.nodes.length));
  const pace = now.slow_ms ? `slow motion: a message takes ${now.slow_ms} ms` : "full speed; restart with --slow to follow each message";
  write(byId("pace"), pace);
  write(byId("waiting"), waitingText(now));
  enable(byId("write-isolated"), Boolean(leaderOf(now)) && now.voters.length > 1 && !waitingText(now));

  drawStage(now);
  drawGuide(now);
  drawStory(now);
  drawLogs(now);
  drawLinks(now);
}

async function follow() {
  picture = await fetchPicture(picture?.last ?? 0);

  const pollMs = picture?.slow_ms ? SLOW_POLL_MS : POLL_MS;
  setTimeout(follow, picture ? pollMs : ENDED_POLL_MS);
  draw(picture);
}

onPress(byId("repair"), () => picture && repair(picture));
onPress(byId("write-isolated"), () => picture && send(`write isolate ${leaderOf(picture)?.id}`));
onEachClick(byId("write"), () => send("write"));
// The address of a new run differs only in its token, for which a browser does not load the page again.
addEventListener("hashchange", () => location.reload());
await follow();

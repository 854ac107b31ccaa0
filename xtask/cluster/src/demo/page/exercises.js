// The exercises. guide.js leads through them, and types.d.ts describes a step.
//
// A result stays on the page while the cluster goes on, so it tells in the past tense what was
// observed. The page shows it with the text of the next step: 350 characters fit without scrolling.
// Each text is one long line, which is easier to read and to change.

import { connectedVoters, leaderOf, quorumOf, termAt } from "./cluster.js";

const list = new Intl.ListFormat("en-GB");

/** @param {number[]} ids */
const named = ids => `${ids.length === 1 ? "node" : "nodes"} ${list.format(ids.map(String))}`;

/**
 * A node, if it responds.
 * @param {Picture} now
 * @param {number} id
 */
const responding = (now, id) => now.nodes.find(node => node.id === id && node.role);

/**
 * The leader, if it was elected during the exercise.
 * @param {Start} start
 * @param {Picture} now
 */
function newLeader(start, now) {
  const leader = leaderOf(now);
  return leader && leader.term > start.term ? leader : undefined;
}

/**
 * The writes that have isolated nodes during the exercise.
 * @param {Start} start
 * @param {Picture} now
 */
const isolatingWrites = (start, now) => now.writes.filter(({ n, isolates }) => n > start.n && isolates);

/**
 * The exercise's write that isolates nodes, and its first entry.
 * @param {Start} start
 * @param {Picture} now
 */
function isolatedWrite(start, now) {
  const [write] = isolatingWrites(start, now);
  const entry = write?.attempts[0];
  return write && entry ? { write, entry } : undefined;
}

/**
 * Why that write cannot show what the exercise promises.
 * @param {Start} start
 * @param {Picture} now
 */
function writeObstacle(start, now) {
  const entry = isolatedWrite(start, now)?.entry;
  if (entry && entry.term !== start.term) return "There was an election before the write.";
  return entry?.committed ? "The write was committed before the isolation." : undefined;
}

/**
 * The three writes after the follower was paused.
 * @param {Start} start
 * @param {Picture} now
 */
function writesDuringPause(start, now) {
  const pause = now.actions.find(action => action.n > start.n && "was" in action && action.was === "paused");
  return now.writes.filter(write => pause && write.n > pause.n).slice(0, 3);
}

/**
 * Explains why the exercise's write has two committed entries. Empty if it has not. The second one
 * may appear after the step's result.
 * @param {Start} start
 * @param {Picture} now
 */
export function retryText(start, now) {
  const [first, second] = isolatedWrite(start, now)?.write.attempts.filter(entry => entry.committed) ?? [];
  if (!first || !second) return "";
  return `The client's first attempt had no response, so it had sent the write again: that is entry ${second.index}, marked ↻. The nodes recognize a retry by its number in the client's session, and apply only entry ${first.index}.`;
}

/** @type {{title: string, steps: Step[]}[]} */
export const EXERCISES = [
  {
    title: "The leader fails",
    steps: [{
      text: start => `Node ${start.leader} is the leader of term ${start.term}, and a leader sends heartbeats to the others. The ring around a node is its election timer, and each heartbeat refills it. What happens when no more heartbeats come?`,
      button: start => `Kill node ${start.leader}`,
      commands: start => [`kill ${start.leader}`],
      changes: start => [`${start.leader} stopped`],
      result(start, now) {
        const leader = newLeader(start, now);
        return leader && `Node ${leader.id} asked for votes, and a majority agreed. Followers shorten their timers when the leader's connection closes, or a silent leader does not answer a new one. Each election begins a new term, with one leader at most. Term ${leader.term} has its own colour in the logs below.`;
      },
    }, {
      text: start => `Will node ${start.leader} lead again when it comes back?`,
      button: start => `Restart node ${start.leader}`,
      commands: start => [`start ${start.leader}`],
      changes: start => [`${start.leader} restarted`],
      result(start, now) {
        const leader = leaderOf(now);
        const node = responding(now, start.leader);
        if (!leader || node?.term !== leader.term) return undefined;
        if (node === leader) return `This time it did, but only by winning a new election, in term ${leader.term}.`;
        return `No. It heard of term ${leader.term}, which is higher than its own, and followed node ${leader.id}.`;
      },
    }],
  },
  {
    title: "A minority cannot commit",
    steps: [{
      text: start => `A write is a new entry in the log. It is committed once a majority of the voters stores it: ${quorumOf(start.voters)} of ${start.voters.length}. Such a majority is called a quorum. Write a key, and isolate nodes before it reaches them, so that no quorum is left. Watch the logs below.`,
      button: start => `Write, and isolate ${named(start.most)}`,
      commands: start => [`write isolate ${start.most.join(" ")}`],
      changes: start => start.most.map(id => `${id} isolated`),
      writes: isolatingWrites,
      obstacle: writeObstacle,
      result(start, now) {
        const entry = isolatedWrite(start, now)?.entry;
        const left = connectedVoters(now);
        if (!entry || !left.every(node => termAt(node, entry.index) === entry.term)) return undefined;
        return `Only ${named(left.map(node => node.id))} stored entry ${entry.index}, and that is not a quorum. So its box stayed hollow: it was not committed, and the client got no response. A leader that cannot reach a quorum soon stops leading.`;
      },
    }, {
      text: () => "Why a majority? Two majorities always have a node in common. So the parts of a partitioned cluster can never commit different entries.",
      button: () => "Reconnect all nodes",
      commands: () => ["heal"],
      changes: start => start.most.map(id => `${id} reconnected`),
      writes: isolatingWrites,
      result(start, now) {
        const { write, entry } = isolatedWrite(start, now) ?? {};
        const committed = write?.attempts.find(attempt => attempt.committed);
        if (!entry || !committed || write?.waits) return undefined;
        return entry.committed
          ? `The quorum came back. Its leader had entry ${entry.index}, and committed it. Then the client got its response.`
          : `The quorum came back, and elected a leader that lacked entry ${entry.index}, so that entry was lost. The client had no response, and sent its write again. It was committed as entry ${committed.index} of term ${committed.term}.`;
      },
    }],
  },
  {
    title: "An entry that is never committed",
    steps: [{
      text: start => `Now write a key, and isolate only the leader, node ${start.leader}, before it can send the entry. The others are still a quorum.`,
      button: start => `Write, and isolate node ${start.leader}`,
      commands: start => [`write isolate ${start.leader}`],
      changes: start => [`${start.leader} isolated`],
      writes: isolatingWrites,
      obstacle: writeObstacle,
      result(start, now) {
        const { write, entry } = isolatedWrite(start, now) ?? {};
        const retry = write?.attempts.find(attempt => attempt.committed);
        const old = responding(now, start.leader);
        if (!entry || !retry || !old || termAt(old, entry.index) !== entry.term) return undefined;
        return `Node ${old.id} stored the write as entry ${entry.index} of term ${entry.term}, and could not commit it. The others elected a new leader. The client sent its write again, and that was committed in term ${retry.term}.`;
      },
    }, {
      text: start => `The logs differ now. What will become of the hollow entry when node ${start.leader} is back?`,
      button: start => `Reconnect node ${start.leader}`,
      commands: start => [`heal ${start.leader}`],
      changes: start => [`${start.leader} reconnected`],
      result(start, now) {
        const entry = isolatedWrite(start, now)?.entry;
        const old = responding(now, start.leader);
        if (!entry || !old || old.commit < entry.index) return undefined;
        return `It is gone: node ${old.id} replaced it by the entries of the leader. Only uncommitted entries can be lost. A committed entry is stored by a majority, and a candidate needs a vote from that majority. Nodes refuse to vote for a candidate whose log lacks newer entries.`;
      },
    }],
  },
  {
    title: "A slow follower",
    steps: [{
      text: start => `A paused process acts like a machine that is slow or overloaded. Pause node ${start.follower}, and write three keys. Does the cluster wait for it?`,
      button: start => `Pause node ${start.follower}, and write`,
      commands: start => [`pause ${start.follower}`, "write", "write", "write"],
      changes: start => [`${start.follower} paused`],
      writes: writesDuringPause,
      result(start, now) {
        const done = writesDuringPause(start, now).filter(write => !write.waits && write.attempts.length);
        if (done.length < 3) return undefined;
        return `No. All three writes were committed without node ${start.follower}. A quorum is enough, so one slow follower delays nobody.`;
      },
    }, {
      text: start => `Node ${start.follower} lacks the new entries now. How does it get them?`,
      button: start => `Resume node ${start.follower}`,
      commands: start => [`resume ${start.follower}`],
      changes: start => [`${start.follower} resumed`],
      result(start, now) {
        const newest = writesDuringPause(start, now).at(-1)?.attempts.find(entry => entry.committed);
        const follower = responding(now, start.follower);
        if (!newest || !follower || follower.commit < newest.index) return undefined;
        return `Node ${follower.id} caught up to entry ${follower.commit}. A leader keeps track of what each follower has stored, and sends it all entries after that.`;
      },
    }],
  },
  {
    title: "A planned change",
    steps: [{
      text: () => "Before you restart the machine of the leader, move leadership to another node. Then the cluster works almost without a gap.",
      button: start => `Make node ${start.follower} leader`,
      commands: start => [`transfer ${start.follower}`],
      changes: () => [],
      obstacle(start, now) {
        const leader = newLeader(start, now);
        return leader && leader.id !== start.follower ? `Node ${leader.id} won an election, and not node ${start.follower}.` : undefined;
      },
      result(start, now) {
        const leader = newLeader(start, now);
        return leader && `Node ${leader.id} won an ordinary election, in the new term ${leader.term}. In a transfer, the old leader tells its successor not to wait for the election timer. That was the last exercise. Now break the cluster in your own way, with the buttons below.`;
      },
    }],
  },
];

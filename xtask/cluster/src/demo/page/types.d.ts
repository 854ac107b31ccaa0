// The response to `GET /feed?after=N`, which picture.rs builds, and the types of the exercises.
// Times are in milliseconds since 1970.

/** Everything that the page shows. */
interface Picture {
  /** The number of the last message, action or write. */
  last: number;
  /** How long a message takes with `--slow`, or 0. */
  slow_ms: number;
  nodes: RaftNode[];
  /** The voters according to the most up-to-date log. Empty until a node has responded. */
  voters: number[];
  /** The newest entries of all logs. An index and a term identify an entry. */
  entries: Entry[];
  /** The writes of the page, oldest first. */
  writes: Write[];
  actions: Action[];
  /** The lines under "What happened", newest first. */
  story: { id: number; at: number; text: string }[];
  /** The messages after number N. */
  messages: Message[];
}

interface RaftNode {
  id: number;
  state: "running" | "paused" | "stopped";
  isolated: boolean;
  address: string;
  /** Null while the node does not respond. Its term and its log are then as they were last seen. */
  role: string | null;
  term: number;
  commit: number;
  last: number;
  /** The first entry of each term among the newest 32 entries. */
  recent: [index: number, term: number][];
  election_at: number | null;
  election_timeout_ms: number;
}

interface Entry {
  index: number;
  term: number;
  text: string;
  /** Null for the bookkeeping of leaders and clients. */
  label: string | null;
  deletes: boolean;
  /** Whether the entry opens or ends a session. */
  session: boolean;
  /** Whether an earlier committed entry has the same request. */
  retry: boolean;
}

interface Write {
  n: number;
  key: string;
  /** Whether the demo isolates nodes during the write. */
  isolates: boolean;
  waits: boolean;
  error: string | null;
  /** The entries that the write has caused, in any log. */
  attempts: { index: number; term: number; committed: boolean }[];
}

/** A change of a node, such as "stopped", or a command of the page that has failed. */
type Action = { n: number; node: number; was: string } | { n: number; command: string; error: string };

interface Message {
  at: number;
  /** The number from raft-kv/node/replica/src/wire_format.rs. */
  type: number;
  from: number;
  to: number;
  term: number;
  /** Null unless the message is a response to a candidate. */
  granted: boolean | null;
  count: number;
  lost: boolean;
}

/** The cluster as it was when an exercise began. */
interface Start {
  /** The number of the last action or write before the exercise. */
  n: number;
  leader: number;
  term: number;
  voters: number[];
  follower: number;
  /** The fewest followers without which there is no quorum. */
  most: number[];
}

/** A step of an exercise. */
interface Step {
  text(start: Start): string;
  button(start: Start): string;
  commands(start: Start): string[];
  /** What the commands do to nodes, such as "1 stopped". Any other change ends the exercise. */
  changes(start: Start): string[];
  /** The writes that the step follows. If one fails, the exercise ends. Other writes may fail. */
  writes?(start: Start, now: Picture): Write[];
  /** Why the step makes no sense any more, if that is so. */
  obstacle?(start: Start, now: Picture): string | undefined;
  /** Explains what was observed. Undefined until there is something to explain. */
  result(start: Start, now: Picture): string | undefined;
}

----------------------------------------- MODULE Examples ------------------------------------------
(* Traces that are written by hand, for cases that few simulated runs have. *)
EXTENDS Trace

StateOf(role, last, commit) == State(role, 2, 1, last, commit, RunMembership)

(* A single node has stored entry 2, but not that it is committed. *)
Elected ==
    <<Changes(1, 1, StateOf("candidate", Id(1, 1), 0), <<>>),
      Writes(2, 1, 0),
      Syncs(3, 1, 1),
      Changes(4, 1, StateOf("leader", Id(2, 2), 0), <<Command(2, None)>>),
      Writes(5, 1, 0),
      Syncs(6, 1, 1)>>

Commits == Changes(7, 1, StateOf("leader", Id(2, 2), 2), <<>>)

RestartsCommitted(snapshot) == Restarts(8, 1, StateOf("follower", Id(2, 2), 2), snapshot)

(* Node 2 has an empty disk. *)
AdoptsWithoutLog == Restarts(8, 2, State("follower", 0, None, Id(0, 0), 2, NoMembers), 2)

ReplacesEntry(commit) ==
    Receives(9, 1, AppendOf(2, 3, Id(1, 1), <<Command(3, None)>>, 0),
             State("follower", 3, None, Id(2, 3), commit, RunMembership), <<>>)

(* The node restarts with a snapshot, receives message m in term 3, and acknowledges `index`. *)
Acknowledges(m, index) ==
    <<Commits, RestartsCommitted(2),
      Receives(9, 1, m, State("follower", 3, None, Id(2, 2), 2, RunMembership), <<>>),
      Writes(10, 1, 0),
      Syncs(11, 1, 1),
      Sends(12, 1, AckOf(1, 3, index))>>

Probe(prev) == AppendOf(2, 3, prev, <<>>, 0)

(* The node ignores a probe during its survey. So it commits only what the next append compares. *)
IgnoresProbe ==
    <<Restarts(7, 1, StateOf("follower", Id(2, 2), 0), 0),
      Receives(8, 1, AppendOf(2, 2, Id(2, 2), <<>>, 0), StateOf("follower", Id(2, 2), 0), <<>>),
      Receives(9, 1, AppendOf(2, 2, Id(1, 1), <<>>, 2), StateOf("follower", Id(2, 2), 1), <<>>)>>

Example(name, correct, end) == [name |-> name, correct |-> correct, lines |-> Elected \o end]

ExampleRuns ==
    <<Example("adopts a snapshot", TRUE, <<Commits, RestartsCommitted(2)>>),
      Example("adopts uncommitted entries", FALSE, <<RestartsCommitted(2)>>),
      Example("adopts entries that it lacks", FALSE, <<Commits, AdoptsWithoutLog>>),
      Example("remembers what it has applied", TRUE, <<Commits, RestartsCommitted(0)>>),
      Example("invents its commit index", FALSE, <<RestartsCommitted(0)>>),
      Example("replaces an uncommitted entry", TRUE, <<ReplacesEntry(0)>>),
      Example("replaces an adopted entry", FALSE,
              <<Commits, RestartsCommitted(2), ReplacesEntry(2)>>),
      Example("acknowledges what it has compared", TRUE, Acknowledges(Probe(Id(2, 2)), 2)),
      Example("acknowledges without comparing", FALSE, Acknowledges(HeartbeatOf(2, 3, 2), 2)),
      Example("assumes a compacted entry", TRUE, Acknowledges(Probe(Id(1, 2)), 1)),
      Example("assumes an entry of a later term", FALSE, Acknowledges(Probe(Id(1, 3)), 1)),
      Example("ignores a probe", TRUE, IgnoresProbe)>>

(* A correct run is accepted. Any other is rejected at its last line. *)
VerdictIsRight ==
    [][line' = 0 => line = Len(Lines) + IF Runs[run.number].correct THEN 1 ELSE 0]_line

====================================================================================================

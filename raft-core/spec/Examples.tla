----------------------------------------- MODULE Examples ------------------------------------------
(* Traces that are written by hand, for cases that few simulated runs have. *)
EXTENDS Trace

(* A single node has stored entry 2, but not that it is committed. *)
Elected ==
    <<Changes(1, 1, State("candidate", 2, 1, Id(1, 1), 0, RunMembership), <<>>),
      Writes(2, 1, 0),
      Syncs(3, 1, 1),
      Changes(4, 1, State("leader", 2, 1, Id(2, 2), 0, RunMembership), <<Command(2, None)>>),
      Writes(5, 1, 0),
      Syncs(6, 1, 1)>>

Commits == Changes(7, 1, State("leader", 2, 1, Id(2, 2), 2, RunMembership), <<>>)

RestartsCommitted(snapshot) ==
    Restarts(8, 1, State("follower", 2, 1, Id(2, 2), 2, RunMembership), snapshot)

Example(name, correct, end) == [name |-> name, correct |-> correct, lines |-> Elected \o end]

ExampleRuns ==
    <<Example("adopts a snapshot", TRUE, <<Commits, RestartsCommitted(2)>>),
      Example("adopts uncommitted entries", FALSE, <<RestartsCommitted(2)>>),
      Example("invents its commit index", FALSE, <<Commits, RestartsCommitted(0)>>)>>

(* A correct run is accepted. Any other is rejected at its last line. *)
VerdictIsRight ==
    [][line' = 0 => line = Len(Lines) + IF Runs[run.number].correct THEN 1 ELSE 0]_line

====================================================================================================

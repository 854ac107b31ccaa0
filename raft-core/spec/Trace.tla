------------------------------------------- MODULE Trace -------------------------------------------
(* Replays runs of the simulator. Each line of a trace must be explained by steps of `Raft`. After
   them, the node must have the role, term, vote, last entry, commit index and membership that the
   real one had. *)
EXTENDS Raft, TLC

CONSTANTS
    Runs,       \* A sequence of records with a `name`, `lines`, and whether the code is `correct`.
    FirstNodes  \* The number of nodes that form each cluster.

VARIABLES
    run,      \* The `number` of a run in `Runs`, and a `name` for the verdict.
    line,     \* The position in its lines, or 0 after the verdict.
    steps,    \* The number of steps that this line has taken so far.
    arrived,  \* Whether the message of this line has arrived.
    used      \* The names of the actions so far.

Lines == Runs[run.number].lines

RunNodes ==
    LET NodesOf(lines) == {lines[i].node : i \in DOMAIN lines}
        All(runs) == UNION {NodesOf(runs[r].lines) : r \in DOMAIN runs}
    IN  All(Runs)

RunMembership == [voters |-> 1..FirstNodes, outgoing |-> {}, learners |-> {}]

----------------------------------------------------------------------------------------------------
(* The notation of raft-kv/sim/src/trace_tla.rs. `step` is the number in the simulator's trace. *)

(* `entries` are those that the node has appended as a leader on its way to `state`. *)
Changes(step, n, state, entries) ==
    [kind |-> "change", step |-> step, node |-> n, state |-> state, entries |-> entries]
Receives(step, n, m, state, entries) ==
    [kind |-> "receive", step |-> step, node |-> n, state |-> state, entries |-> entries,
     message |-> m]
Sends(step, n, m) == [kind |-> "send", step |-> step, node |-> n, message |-> m]
Writes(step, n, snapshot) == [kind |-> "write", step |-> step, node |-> n, snapshot |-> snapshot]
Syncs(step, n, count) == [kind |-> "sync", step |-> step, node |-> n, count |-> count]
Restarts(step, n, state, snapshot) ==
    [kind |-> "restart", step |-> step, node |-> n, state |-> state, snapshot |-> snapshot]

Id(index, term) == [index |-> index, term |-> term]
State(role, term, vote, last, commit, members) ==
    [role |-> role, term |-> term, vote |-> vote, last |-> last, commit |-> commit,
     members |-> members]
Command(term, command) == [term |-> term, command |-> command, members |-> None]
Change(term, members) == [term |-> term, command |-> None, members |-> members]

VoteRequestOf(n, term, last) == [type |-> "VoteRequest", from |-> n, term |-> term, last |-> last]
VoteOf(n, term, for) == [type |-> "Vote", from |-> n, term |-> term, candidate |-> for]
AppendOf(n, term, prev, entries, commit) ==
    [type |-> "Append", from |-> n, term |-> term, prev |-> prev, entries |-> entries,
     commit |-> commit]
HeartbeatOf(n, term, commit) == [type |-> "Heartbeat", from |-> n, term |-> term, commit |-> commit]
SnapshotOf(n, term, last, members) ==
    [type |-> "Snapshot", from |-> n, term |-> term, last |-> last, members |-> members]
AckOf(n, term, index) == [type |-> "Ack", from |-> n, term |-> term, index |-> index]
OtherOf(n, term) == [type |-> "Other", from |-> n, term |-> term]

Shown(s) == State(s.role, s.term, s.vote, LastId(s.log), s.commit, Members(s.log))

RECURSIVE WithMembers(_, _)
WithMembers(entries, before) ==
    IF entries = <<>> THEN <<>>
    ELSE LET members == IF entries[1].members = None THEN before ELSE entries[1].members
         IN  <<[entries[1] EXCEPT !.members = members]>> \o WithMembers(Tail(entries), members)

(* Adds what a real message leaves out: the membership in each entry, and the entries of a snapshot.
   Returns no message if they do not fit the log of node n, or the committed entries. *)
Completed(m, n) ==
    CASE m.type = "Append" ->
            IF Holds(node[n].log, m.prev)
            THEN {[m EXCEPT !.entries = WithMembers(@, Members(Prefix(node[n].log, m.prev.index)))]}
            ELSE {}
      [] m.type = "Snapshot" ->
            LET log == Prefix([i \in DOMAIN committed |-> committed[i].entry],
                              Min(m.last.index, Len(committed)))
            IN  IF LastId(log) = m.last /\ Members(log) = m.members
                THEN {m @@ [log |-> log]}
                ELSE {}
      [] OTHER -> {m}

----------------------------------------------------------------------------------------------------
(* Explaining a line. Each choice is fixed, so that TLC follows a single behavior. *)

(* "Restart" includes `RestartAndAdopt`, and "AppendEntries" includes `AssumeCompacted`. Both are
   rare, so `Examples` tests them. *)
Actions ==
    {"Bootstrap", "EnterTerm", "StepDown", "Campaign", "Vote", "BecomeLeader", "Propose",
     "ChangeMembership", "Commit", "AppendEntries", "Heartbeat", "InstallSnapshot", "TakeSnapshot",
     "Send", "StartWrite", "FinishWrite", "Restart"}

Uses(name) == used' = used \cup {name}

InMemory(n, name) == Uses(name) /\ RecordHistory(n) /\ UNCHANGED <<disk, writes, messages>>

Continue == line' = line /\ steps' = steps + 1 /\ UNCHANGED arrived

Advance == line' = line + 1 /\ steps' = 0 /\ arrived' = FALSE

Reach(l) == IF Shown(node'[l.node]) = l.state THEN Advance ELSE Continue

(* The next step of its own that takes a node towards the state of the line. *)
OwnStep(l) ==
    LET n == l.node
        s == node[n]
        goal == l.state
        indexes == {i \in s.commit + 1..goal.commit : ENABLED Commit(n, i)}
        missing == goal.last.index - Len(s.log)
        entry == l.entries[Len(l.entries) - missing + 1]
    IN  IF s.term = 0 THEN Bootstrap(n) /\ InMemory(n, "Bootstrap")
        \* A change of the membership may have waited for this commit.
        ELSE IF indexes # {}
        THEN Commit(n, CHOOSE i \in indexes : \A j \in indexes : j <= i) /\ InMemory(n, "Commit")
        ELSE IF s.role = "leader" /\ missing \in DOMAIN l.entries
        THEN IF entry.members = None
             THEN Propose(n, entry.command) /\ InMemory(n, "Propose")
             ELSE ChangeMembership(n, entry.members) /\ InMemory(n, "ChangeMembership")
        ELSE IF s.term + 1 = goal.term /\ goal.vote = n THEN Campaign(n) /\ InMemory(n, "Campaign")
        ELSE IF s.role = "candidate" /\ goal.role = "leader"
        THEN BecomeLeader(n) /\ InMemory(n, "BecomeLeader")
        ELSE goal.role = "follower" /\ StepDown(n) /\ InMemory(n, "StepDown")

(* A follower with a full disk may have taken fewer entries than the message has. *)
Taken(l, m) ==
    LET log == node[l.node].log
        had == {i \in DOMAIN m.entries : Holds(log, Id(m.prev.index + i, m.entries[i].term))}
    IN  IF l.state.last = LastId(log) THEN Cardinality(had) ELSE l.state.last.index - m.prev.index

(* A trace does not show whether a node has ignored an append that has nothing new, as it does in a
   survey. So the real node may have verified less, and commit less. The leader could have sent that
   lower commit index too. *)
Understated(l) ==
    IF l.message.type \in {"Append", "Heartbeat"}
    THEN [l.message EXCEPT !.commit = Min(@, l.state.commit)]
    ELSE l.message

Handle(l) ==
    LET n == l.node IN
    /\ IF ENABLED AssumeCompacted(n, l.message)
       THEN AssumeCompacted(n, Understated(l)) /\ InMemory(n, "AppendEntries")
       ELSE \E m \in Completed(Understated(l), n) :
            \/ Vote(n, m) /\ InMemory(n, "Vote")
            \/ Heartbeat(n, m) /\ InMemory(n, "Heartbeat")
            \/ InstallSnapshot(n, m) /\ InMemory(n, "InstallSnapshot")
            \/ /\ m.type = "Append" /\ Taken(l, m) \in 0..Len(m.entries)
               /\ AppendEntries(n, m, Taken(l, m)) /\ InMemory(n, "AppendEntries")
    /\ Shown(node'[n]) = l.state

(* Here, `messages` has only the votes and acknowledgements that have arrived, and still count. *)
Counts(m) ==
    \E n \in Nodes :
        /\ node[n].term = m.term
        /\ \/ m.type = "Vote" /\ node[n].role = "candidate"
           \/ m.type = "Ack" /\ node[n].role = "leader" /\ m.index > node[n].commit

(* A node may always ignore a message. *)
Receive(l) ==
    IF l.message.term > node[l.node].term /\ l.message.term = l.state.term
    THEN EnterTerm(l.node, l.message.term) /\ InMemory(l.node, "EnterTerm") /\ Continue
    ELSE IF l.message.type \notin {"Vote", "Ack", "Other"} /\ ENABLED Handle(l)
    THEN Handle(l) /\ Advance
    ELSE /\ messages' = {m \in messages \cup {l.message} : Counts(m)}
         /\ UNCHANGED <<node, disk, writes, history, used>>
         /\ IF Shown(node[l.node]) = l.state
            THEN Advance
            ELSE line' = line /\ steps' = steps + 1 /\ arrived' = TRUE

Sync(n) == FinishWrite(n) /\ Uses("FinishWrite") /\ UNCHANGED <<node, messages, history>>

Explain(l) ==
    LET n == l.node IN
    CASE l.kind = "receive" /\ ~arrived -> Receive(l)
      [] l.kind = "change" \/ (l.kind = "receive" /\ arrived) ->
            IF Shown(node[n]) = l.state
            THEN UNCHANGED <<node, disk, writes, messages, history, used>> /\ Advance
            ELSE OwnStep(l) /\ Reach(l)
      [] l.kind = "send" ->
            /\ \E m \in Completed(l.message, n) : MaySend(n, m) = TRUE
            /\ Uses("Send") /\ UNCHANGED <<node, disk, writes, messages, history>> /\ Advance
      [] l.kind = "write" ->
            IF l.snapshot > node[n].snapshot
            THEN TakeSnapshot(n, l.snapshot) /\ InMemory(n, "TakeSnapshot") /\ Continue
            ELSE /\ StartWrite(n, node[n]) /\ Uses("StartWrite")
                 /\ UNCHANGED <<node, messages, history>> /\ Advance
      [] l.kind = "sync" -> Sync(n) /\ IF steps + 1 >= l.count THEN Advance ELSE Continue
      \* Writes may have reached the disk although the process did not live to hear it.
      [] l.kind = "restart" ->
            IF \E i \in DOMAIN writes[n] :
                /\ writes[n][i].snapshot <= l.snapshot
                /\ Shown(Started(Adopted(writes[n][i], l.snapshot, l.state.commit))) = l.state
            THEN Sync(n) /\ Continue
            ELSE /\ IF l.snapshot > disk[n].snapshot \/ l.state.commit # disk[n].commit
                    THEN RestartAndAdopt(n, l.snapshot, l.state.commit)
                    ELSE Restart(n)
                 /\ Shown(node'[n]) = l.state /\ Uses("Restart")
                 /\ UNCHANGED <<messages, history>> /\ Advance

----------------------------------------------------------------------------------------------------
(* The verdict, for xtask/src/spec/traces.rs *)

Report(label, text) == PrintT(label \o ": " \o text)

ASSUME \A name \in Actions : Report("wanted", "action " \o name)

Accept ==
    /\ Report("accepted", run.name)
    /\ \A name \in used : Report("used", "action " \o name)

Reject(l) ==
    /\ Report("rejected", run.name)
    /\ Report(run.name, "no step explains " \o ToString(l))
    /\ Report(run.name, "the node has " \o ToString(Shown(node[l.node])))

End == line' = 0 /\ UNCHANGED <<node, disk, writes, messages, history, steps, arrived, used>>

AllRuns == {[number |-> r, name |-> Runs[r].name] : r \in DOMAIN Runs}

Start(runs) == Init /\ run \in runs /\ line = 1 /\ steps = 0 /\ arrived = FALSE /\ used = {}

Replay(Read(_)) ==
    /\ line > 0
    /\ UNCHANGED run
    /\ IF line > Len(Lines)
       THEN Accept /\ End
       ELSE \E l \in {Read(Lines[line])} :
                IF ENABLED Explain(l) THEN Explain(l) ELSE Reject(l) /\ End

TraceInit == Start(AllRuns)

TraceNext == Replay(LAMBDA l : l)

(* This identifies a state, so TLC need not hash the logs. *)
Position == <<run, line, steps>>

SafeAtTheEnd ==
    line > Len(Lines) => ElectionSafety /\ LogMatching /\ LeaderCompleteness /\ StateMachineSafety

====================================================================================================

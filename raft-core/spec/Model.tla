------------------------------------------- MODULE Model -------------------------------------------
(* A small cluster for TLC: the steps of all modules, within the limits of `models.toml`.

   To save states, it merges steps that only enable others. A node sends all that it may, at once.
   The network drops a message when it can have no more effect. A write is a single step, because a
   crash during a write leaves the same disk as one before or after it. *)
EXTENDS Reads, Forks, TLC

CONSTANTS
    FirstVoters,
    Leaders,      \* Empty, or the node that has just won term 2 at the start.
    LaterVoters,  \* The sets of voters that a leader may change to.
    MaxTerm,      \* The first entry has term 1, and the first leader term 2.
    MaxIndex,     \* A leader proposes and changes memberships up to this index.
    MaxFaults,    \* The number of restarts, with or without damage. A rollback is not counted.
    Features      \* Which of the optional steps below occur.

VARIABLE faults

With(feature) == feature \in Features

Settled(voters) == [voters |-> voters, outgoing |-> {}, learners |-> Nodes \ voters]

ModelMembership == Settled(FirstVoters)

NextMemberships(old) ==
    IF IsJoint(old)
    THEN {Settled(old.voters)}
    ELSE {[Settled(voters) EXCEPT !.outgoing = old.voters] : voters \in LaterVoters \ {old.voters}}

(* Nodes with the same part in the model are interchangeable. *)
Symmetry ==
    {p \in Permutations(Nodes) :
        \A set \in LaterVoters \cup {FirstVoters, Leaders} : {p[n] : n \in set} = set}

---------------------------------------------------------------------------------------------------
(* The network *)

(* An append has one entry, or with "batches" any number. Followers learn the commit index only with
   "heartbeats", or from appends with "proofs". *)
Drafts(n) ==
    LET s == node[n]
        From(fields) == fields @@ [from |-> n, term |-> s.term]
        commit == IF With("heartbeats") THEN s.commit ELSE 0
        shown == IF With("proofs") THEN s.commit ELSE 0
        Ends(first) == IF With("batches") THEN first..Len(s.log) ELSE {first}
    IN  CASE s.role = "leader" ->
                UNION {{From([type |-> "Append", prev |-> IdAt(s.log, first - 1), commit |-> shown,
                              entries |-> SubSeq(s.log, first, end)]) : end \in Ends(first)}
                          : first \in DOMAIN s.log}
                \cup {From([type |-> "Heartbeat", commit |-> c]) : c \in {commit} \ {0}}
                \cup {From([type |-> "Snapshot", log |-> Prefix(s.log, i)])
                          : i \in {s.snapshot} \ {0}}
          [] s.role = "candidate" -> {From([type |-> "VoteRequest", last |-> LastId(s.log)])}
          [] s.role = "follower" ->
                {From([type |-> "Vote", candidate |-> c]) : c \in {s.vote} \ {None}}
                \cup {From([type |-> "Ack", index |-> i]) : i \in 2..s.verified}

Is(n, role, term) == node[n].role = role /\ node[n].term = term

(* The message of a former leader may look like proof of a fork, or reach a rolled-back node. *)
Matters(m) ==
    CASE m.type = "VoteRequest" -> Is(m.from, "candidate", m.term)
      [] m.type = "Vote" -> Is(m.candidate, "candidate", m.term)
      [] m.type = "Ack" -> \E n \in Nodes : Is(n, "leader", m.term) /\ m.index > node[n].commit
      [] OTHER -> \/ With("proofs") \/ With("rollbacks")
                  \/ \E n \in Nodes \ {m.from} : node[n].term <= m.term

Outbox(n) == {m \in Drafts(n) : MaySend(n, m)}

SendAll(n) == messages' = {m \in messages \cup Outbox(n)' : Matters(m)'}

---------------------------------------------------------------------------------------------------
(* Steps *)

ModelInit ==
    LET formed == Started([EmptyDisk EXCEPT !.term = 1, !.log = <<FirstEntry>>])
        Voted(leader) == [InTerm(formed, 2) EXCEPT !.vote = leader]
        Leading(n) == [Extended(Voted(n), None, FirstMembership) EXCEPT !.role = "leader"]
        IsUnsynced(n) == With("unsynced no-op") /\ n \in Leaders
    IN  /\ node = [n \in Nodes |-> CASE Leaders = {} -> formed
                                     [] n \in Leaders -> Leading(n)
                                     [] OTHER -> Voted(CHOOSE leader \in Leaders : TRUE)]
        /\ disk = [n \in Nodes |-> Persistent(IF IsUnsynced(n) THEN Voted(n) ELSE node[n])]
        /\ writes = [n \in Nodes |-> <<>>]
        /\ claim = [n \in Nodes |-> NoClaim]
        /\ survey = [n \in Nodes |-> NoSurvey]
        /\ backup = NoBackup
        /\ messages = UNION {Outbox(n) : n \in Leaders}
        /\ elected = IF Leaders = {} THEN <<>> ELSE <<2>>
        /\ committed = <<>>
        /\ request = NoRequest
        /\ faults = 0

ModelStep(n) ==
    LET s == node[n] IN
    \/ s.term < MaxTerm /\ SurveyCampaign(n)
    \/ \E t \in s.term + 1..MaxTerm : (\E o \in Nodes : node[o].term >= t) /\ EnterTerm(n, t)
    \/ BecomeLeader(n)
    \/ /\ s.role = "leader"
       /\ \/ \E index \in DOMAIN s.log : Commit(n, index)
          \/ /\ Len(s.log) < MaxIndex
             /\ \/ \E command \in Commands : Propose(n, command)
                \/ \E members \in NextMemberships(Members(s.log)) : ChangeMembership(n, members)
    \/ With("snapshots") /\ TakeSnapshot(n, s.commit)
    \/ With("repairs") /\ (RepairEntry(n) \/ RepairSnapshot(n)) /\ node'[n].term <= MaxTerm
    \/ \E m \in messages :
        /\ m.term = s.term /\ m.from # n
        /\ CASE m.type = "VoteRequest" -> SurveyVote(n, m)
             [] m.type = "Append" ->
                    /\ MayFollowLeader(n)
                    /\ AppendEntries(n, m, Len(m.entries)) \/ AssumeCompacted(n, m)
             [] m.type = "Heartbeat" -> MayFollowLeader(n) /\ Heartbeat(n, m)
             [] m.type = "Snapshot" -> MayFollowLeader(n) /\ InstallSnapshot(n, m)
             [] OTHER -> FALSE

(* What damage can leave. With "lost truncations", the node may once have had the log of any other
   node, up to its own term. The first entry is only lost with a snapshot. *)
Remains(n) ==
    LET logs == {disk[o].log : o \in IF With("lost truncations") THEN Nodes ELSE {n}}
        starts == UNION {{Prefix(log, i) : i \in DOMAIN log} : log \in logs}
    IN  {log \in starts : LastId(log).term <= disk[n].term}
            \cup IF With("lost snapshots") THEN {<<>>} ELSE {}

Fault(n) ==
    \/ With("restarts") /\ Restart(n) /\ UNCHANGED claim
    \/ /\ With("adoptions")
       /\ \E i, j \in 0..Len(committed) : RestartAndAdopt(n, i, j) /\ UNCHANGED claim
    \/ \E log \in Remains(n) :
        \/ With("lost entries") /\ LoseEntries(n, log)
        \/ \E term \in 1..MaxTerm :
            \/ With("lost votes") /\ LoseVote(n, log, term)
            \/ With("lost ends") /\ LoseEnd(n, log, term)

Save(n) == disk' = [disk EXCEPT ![n] = Persistent(node'[n])]

SaveUnlessSlow(n) == IF With("slow disks") THEN UNCHANGED disk ELSE Save(n)

RollbackStep(n) ==
    \/ CopyDisk(n) /\ UNCHANGED <<node, disk, claim, survey>>
    \/ RollBack(n) /\ UNCHANGED claim
    \/ With("timeouts") /\ GiveUp(n) /\ UNCHANGED <<node, disk, claim, backup>>
    \/ \E other \in survey[n].voters :
        \/ HearVoter(n, other) /\ SaveUnlessSlow(n) /\ UNCHANGED <<claim, backup>>
        \/ With("claims") /\ ClaimForgotten(n, other) /\ UNCHANGED <<node, disk, survey, backup>>

(* A survey only restricts its node. So the nodes that were never rolled back skip it. *)
FaultStep(n) ==
    /\ faults < MaxFaults /\ Fault(n) /\ faults' = faults + 1
    /\ IF IsRolledBack(n) THEN BeginSurvey(n) ELSE UNCHANGED survey

ClusterNext ==
    \E n \in Nodes :
        /\ IF ~With("slow disks") /\ \E o \in Nodes : claim[o] # NoClaim /\ MayEndClaim(o)
           THEN EndClaim(n) /\ UNCHANGED <<node, disk, survey, backup, faults>>
           ELSE \/ /\ ModelStep(n) /\ node'[n] # node[n] /\ UNCHANGED <<claim, backup, faults>>
                   /\ CatchUp(n) /\ SaveUnlessSlow(n)
                \/ UNCHANGED <<node, claim, survey, backup, faults>> /\ Save(n) /\ disk' # disk
                \/ EndClaim(n) /\ UNCHANGED <<node, disk, survey, backup, faults>>
                \/ FaultStep(n) /\ UNCHANGED backup
                \/ With("rollbacks") /\ RollbackStep(n) /\ UNCHANGED faults
        /\ UNCHANGED writes
        /\ RecordHistory(n)
        /\ SendAll(n)

(* Before the first commit, every answer would be right. *)
ModelRead ==
    /\ With("reads") /\ committed # <<>>
    /\ \E n \in Nodes : Ask(n)
    /\ UNCHANGED <<node, disk, writes, messages, history, claim, survey, backup, faults>>

ModelNext == (ClusterNext /\ UNCHANGED request) \/ ModelRead

====================================================================================================

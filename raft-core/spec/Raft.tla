------------------------------------------- MODULE Raft -------------------------------------------
(* What raft-core does: elections, replication, joint memberships, learners and snapshots.
   Sections (§) and figures are those of the Raft paper.

   This module says what a node may do, never when. Timeouts, pre-votes, leadership transfers and
   flow control only choose among these steps. *)
EXTENDS Disk

CONSTANTS
    Nodes,            \* A node that has lost its disk comes back as another node.
    FirstMembership,
    Commands,
    None              \* No vote, or no command.

VARIABLES
    node,       \* node[n] is the memory of node n. See `Started`.
    messages,   \* The network. Receiving leaves a message there, so it can arrive again, or late.
    elected,    \* History, for the properties: the term of each election that was won.
    committed   \* History: each committed entry, with the term in which it was committed.

history == <<elected, committed>>

(* The memory of a node that starts from the stored state `d`. *)
Started(d) ==
    [term     |-> d.term,       \* currentTerm
     vote     |-> d.vote,       \* votedFor
     role     |-> "follower",   \* A learner is a follower that no majority counts.
     log      |-> d.log,        \* It includes the entries that the snapshot has replaced.
     snapshot |-> d.snapshot,   \* The last index that the snapshot covers.
     commit   |-> d.commit,     \* commitIndex
     verified |-> 0]            \* The log was compared with the leader's up to here.

EmptyDisk == [term |-> 0, vote |-> None, log |-> <<>>, snapshot |-> 0, commit |-> 0]

Init ==
    /\ disk = [n \in Nodes |-> EmptyDisk]
    /\ writes = [n \in Nodes |-> <<>>]
    /\ node = [n \in Nodes |-> Started(EmptyDisk)]
    /\ messages = {}
    /\ elected = <<>>
    /\ committed = <<>>

HasDurableVote(n) == IsDurable(n, LAMBDA d : d.term = node[n].term /\ d.vote = node[n].vote)

HasDurableEntry(n, index) == IsDurable(n, LAMBDA d : Holds(d.log, IdAt(node[n].log, index)))

(* The messages of one type that belong to the current term of node n. *)
Current(n, type) == {m \in messages : m.type = type /\ m.term = node[n].term}

---------------------------------------------------------------------------------------------------
(* Terms and roles (§5.1) *)

FirstEntry == [term |-> 1, command |-> None, members |-> FirstMembership]

(* The first members all write the same first entry. Later members start with an empty log. *)
Bootstrap(n) ==
    /\ node[n].term = 0
    /\ n \in FirstMembership.voters \cup FirstMembership.learners
    /\ node' = [node EXCEPT ![n].term = 1, ![n].log = <<FirstEntry>>]

(* A node assumes nothing about the next leader's log. After a fork, that log may even lack the
   entries that are committed here. *)
InTerm(s, term) == [s EXCEPT !.term = term, !.vote = None, !.role = "follower", !.verified = 0]

EnterTerm(n, term) ==
    /\ term > node[n].term
    /\ node' = [node EXCEPT ![n] = InTerm(@, term)]

(* For example, a candidate has lost, or a leader hears no majority or was removed. *)
StepDown(n) ==
    /\ node[n].role # "follower"
    /\ node' = [node EXCEPT ![n].role = "follower"]

---------------------------------------------------------------------------------------------------
(* Elections (§5.2) *)

(* A voter may have to lead until its removal is committed (thesis §4.2.2). *)
MayBeVoter(n) ==
    \E i \in Max(node[n].commit, 1)..Len(node[n].log) :
        n \in Voters(node[n].log[i].members)

Campaign(n) ==
    /\ node[n].role # "leader"
    /\ MayBeVoter(n)
    /\ node' = [node EXCEPT ![n] = [InTerm(@, @.term + 1) EXCEPT !.vote = n, !.role = "candidate"]]

(* The election restriction (§5.4.1). *)
IsUpToDate(m, n) == AtLeast(m.last, LastId(node[n].log))

(* The voter ignores its own membership, which may be outdated. The candidate's decides. *)
Vote(n, m) ==
    /\ m.type = "VoteRequest" /\ m.term = node[n].term
    /\ node[n].vote = None
    /\ IsUpToDate(m, n)
    /\ node' = [node EXCEPT ![n].vote = m.from]

VotesFor(n) == {m.from : m \in {v \in Current(n, "Vote") : v.candidate = n}}

Extended(s, command, members) ==
    [s EXCEPT !.log = Append(@, [term |-> s.term, command |-> command, members |-> members])]

(* A new leader appends a no-op, so that it has an entry of its own term to commit (§8). *)
BecomeLeader(n) ==
    LET s == node[n] IN
    /\ s.role = "candidate"
    /\ HasDurableVote(n)
    /\ IsQuorum(VotesFor(n) \cup {n}, Members(s.log))
    /\ node' = [node EXCEPT ![n] = [Extended(s, None, Members(s.log)) EXCEPT !.role = "leader"]]

---------------------------------------------------------------------------------------------------
(* The leader (§5.3, §6) *)

Propose(n, command) ==
    /\ node[n].role = "leader"
    /\ node' = [node EXCEPT ![n] = Extended(@, command, Members(@.log))]

IsOfOwnTerm(n, index) == IdAt(node[n].log, index).term = node[n].term

(* One change at a time. An earlier leader may have begun a change that this one does not know. Once
   an entry of this term is committed, that change never will be. *)
ChangeMembership(n, members) ==
    LET s == node[n] IN
    /\ s.role = "leader"
    /\ IsOfOwnTerm(n, s.commit)
    /\ s.log[s.commit].members = Members(s.log)
    /\ MayFollow(Members(s.log), members)
    /\ node' = [node EXCEPT ![n] = Extended(s, None, members)]

(* The nodes whose matchIndex has reached `index`. The leader writes at the same time as its
   followers, and counts itself when its own write is done (thesis §10.2.1). *)
Copies(n, index) ==
    {m.from : m \in {ack \in Current(n, "Ack") : ack.index >= index}}
        \cup IF HasDurableEntry(n, index) THEN {n} ELSE {}

(* Copies prove nothing for an entry of an earlier term (§5.4.2, figure 8). *)
Commit(n, index) ==
    /\ node[n].role = "leader"
    /\ index \in node[n].commit + 1..Len(node[n].log)
    /\ IsOfOwnTerm(n, index)
    /\ IsQuorum(Copies(n, index), Members(node[n].log))
    /\ node' = [node EXCEPT ![n].commit = index]

---------------------------------------------------------------------------------------------------
(* Followers (§5.3, §7) *)

IsFromLeader(m, type, n) == m.type = type /\ m.term = node[n].term /\ node[n].role # "leader"

(* The follower has learned that its log matches up to `index`, and the leader's commit index. Its
   entries after `verified` may differ from the leader's, so it does not commit them. *)
Following(s, index, commit) ==
    LET verified == Max(s.verified, index) IN
    [s EXCEPT !.role = "follower", !.verified = verified, !.commit = Max(@, Min(commit, verified))]

(* A follower with a full disk takes only the first `count` entries. If it has them already, its log
   stays as it is: a late request truncates nothing.

   It never gives up a committed entry. After `RestartAndAdopt`, its term may be older than the one
   that has committed them, so it may listen to a former leader that lacks them. *)
AppendEntries(n, m, count) ==
    /\ IsFromLeader(m, "Append", n)
    /\ Holds(node[n].log, m.prev)
    /\ LET s    == node[n]
           sent == Prefix(s.log, m.prev.index) \o Prefix(m.entries, count)
           log  == IF Holds(s.log, LastId(sent)) THEN s.log ELSE sent
       IN  /\ Holds(log, IdAt(s.log, s.commit))
           /\ node' = [node EXCEPT ![n] = Following([s EXCEPT !.log = log], Len(sent), m.commit)]

(* Of compacted entries, a follower knows only the last term. So it acknowledges a request that ends
   among them even if its own entries differ, unless the last entry has a later term. *)
MayBeCompacted(s, id) == id.term <= s.log[s.snapshot].term

AssumeCompacted(n, m) ==
    /\ IsFromLeader(m, "Append", n)
    /\ LET s   == node[n]
           end == [index |-> m.prev.index + Len(m.entries),
                   term  |-> Max(m.prev.term, LastId(m.entries).term)]
       IN  /\ end.index < s.snapshot /\ ~Holds(s.log, end) /\ MayBeCompacted(s, end)
           /\ node' = [node EXCEPT ![n] = Following(s, end.index, m.commit)]

(* Unlike in the paper, a heartbeat does not compare the logs. *)
Heartbeat(n, m) ==
    /\ IsFromLeader(m, "Heartbeat", n)
    /\ node' = [node EXCEPT ![n] = Following(@, 0, m.commit)]

(* A snapshot is written as the log that it replaces. A follower that has its last entry keeps its
   own log (figure 13). *)
InstallSnapshot(n, m) ==
    /\ IsFromLeader(m, "Snapshot", n)
    /\ LET end == Len(m.log)
           s   == IF Holds(node[n].log, LastId(m.log))
                  THEN node[n]
                  ELSE [node[n] EXCEPT !.log = m.log, !.snapshot = end]
       IN  /\ end <= s.commit => Holds(node[n].log, LastId(m.log))
           /\ node' = [node EXCEPT ![n] = Following(s, end, end)]

(* Each node takes its own snapshots, of committed entries only. *)
TakeSnapshot(n, index) ==
    /\ index \in node[n].snapshot + 1..node[n].commit
    /\ node' = [node EXCEPT ![n].snapshot = index]

---------------------------------------------------------------------------------------------------
(* Messages. A message is a statement about its sender. The sender may send it to any node, as long
   as it is true. What it promises must be durable first (figure 2). *)

MaySend(n, m) ==
    LET s == node[n] IN
    /\ m.from = n /\ m.term = s.term
    /\ IsDurable(n, LAMBDA d : d.term = s.term)
    /\ CASE m.type = "VoteRequest" ->
                \* The request may have waited for the disk until the campaign was lost.
                /\ s.vote = n /\ HasDurableVote(n)
                /\ s.role = "candidate" => m.last = LastId(s.log)
         [] m.type = "Vote" ->
                m.candidate = s.vote /\ HasDurableVote(n)
         [] m.type = "Append" ->
                LET end == m.prev.index + Len(m.entries) IN
                /\ s.role = "leader" /\ m.commit <= s.commit
                /\ end <= Len(s.log) /\ Holds(s.log, m.prev)
                /\ m.entries = SubSeq(s.log, m.prev.index + 1, end)
         [] m.type = "Heartbeat" ->
                s.role = "leader" /\ m.commit <= s.commit
         [] m.type = "Snapshot" ->
                s.role = "leader" /\ Len(m.log) <= s.snapshot /\ m.log = Prefix(s.log, Len(m.log))
         [] m.type = "Ack" ->
                m.index <= s.verified /\ HasDurableEntry(n, m.index)
         \* Refusals, pre-votes, surveys, reads and the like. Only their term matters here.
         [] m.type = "Other" -> TRUE

---------------------------------------------------------------------------------------------------
(* All steps *)

Memberships == [voters : SUBSET Nodes, outgoing : SUBSET Nodes, learners : SUBSET Nodes]

(* A step that changes only the memory of node n. *)
Step(n) ==
    \/ Bootstrap(n) \/ Campaign(n) \/ BecomeLeader(n) \/ StepDown(n)
    \/ \E command \in Commands : Propose(n, command)
    \/ \E members \in Memberships : ChangeMembership(n, members)
    \/ \E index \in DOMAIN node[n].log : Commit(n, index) \/ TakeSnapshot(n, index)
    \/ \E m \in messages :
        \/ EnterTerm(n, m.term) \/ Vote(n, m) \/ Heartbeat(n, m) \/ InstallSnapshot(n, m)
        \/ m.type = "Append" /\ \E count \in 0..Len(m.entries) : AppendEntries(n, m, count)
        \/ AssumeCompacted(n, m)

(* Writes down what node n has won or committed in a step. No node reads this. *)
RecordHistory(n) ==
    LET s == node'[n]
        known == Len(committed)
    IN  /\ elected' = IF s.role = "leader" /\ node[n].role # "leader"
                      THEN Append(elected, s.term)
                      ELSE elected
        /\ committed' = IF s.commit > known
                        THEN committed \o [i \in 1..s.commit - known |->
                                              [entry |-> s.log[known + i], term |-> s.term]]
                        ELSE committed

Restart(n) ==
    /\ node' = [node EXCEPT ![n] = Started(disk[n])]
    /\ LoseWrites(n)
    /\ UNCHANGED disk

Adopted(d, snapshot, commit) == [d EXCEPT !.snapshot = Max(@, snapshot), !.commit = commit]

(* At a restart, other files can show that an entry of the log is committed. The file of a snapshot
   is durable before the write that records it, and any node may have taken that snapshot. A node
   also records which entries it has applied, but may lose that record again. So its snapshot and
   its commit index may end at any committed entry that its log has. *)
RestartAndAdopt(n, snapshot, commit) ==
    /\ commit \in Max(disk[n].snapshot, snapshot)..Len(committed)
    /\ commit > 0 => Holds(disk[n].log, [index |-> commit, term |-> committed[commit].entry.term])
    /\ disk' = [disk EXCEPT ![n] = Adopted(@, snapshot, commit)]
    /\ node' = [node EXCEPT ![n] = Started(disk'[n])]
    /\ LoseWrites(n)

(* The network gains a message that node n may send, or loses any. *)
Network(n) == \A m \in messages' \ messages : MaySend(n, m)

Next ==
    \E n \in Nodes :
        \/ Step(n) /\ RecordHistory(n) /\ UNCHANGED <<disk, writes, messages>>
        \/ (StartWrite(n, node[n]) \/ FinishWrite(n)) /\ UNCHANGED <<node, messages, history>>
        \/ Restart(n) /\ UNCHANGED <<messages, history>>
        \/ \E i, j \in 0..Len(committed) :
            RestartAndAdopt(n, i, j) /\ UNCHANGED <<messages, history>>
        \/ Network(n) /\ UNCHANGED <<node, disk, writes, history>>

---------------------------------------------------------------------------------------------------
(* The properties of figure 3 *)

ElectionSafety == \A i, j \in DOMAIN elected : elected[i] = elected[j] => i = j

LogMatching == \A a, b \in Nodes : Match(node[a].log, node[b].log)

HasCommitted(log, index) == index <= Len(log) /\ log[index] = committed[index].entry

LeaderCompleteness ==
    \A n \in Nodes, i \in DOMAIN committed :
        node[n].role = "leader" /\ node[n].term >= committed[i].term => HasCommitted(node[n].log, i)

StateMachineSafety == \A n \in Nodes : \A i \in 1..node[n].commit : HasCommitted(node[n].log, i)

===================================================================================================

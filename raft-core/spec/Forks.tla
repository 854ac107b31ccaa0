------------------------------------------- MODULE Forks -------------------------------------------
(* What still holds after a survey has timed out, and the history has forked (docs/reference/guarantees.md#rollbacks).

   A node with proof of a fork stops. So a former leader or a late message must never look like
   proof. This module has no steps, and does not say what the node does with its proof. *)
EXTENDS Rollbacks

LeaderMessages == {m \in messages : m.type \in {"Append", "Heartbeat", "Snapshot"}}

CommitOf(m) == IF m.type = "Snapshot" THEN Len(m.log) ELSE m.commit

(* The entries that a message shows. raft-core compares only the end and the membership of a
   snapshot, and has compacted some of its own entries. So it finds fewer proofs. *)
IdsOf(m) ==
    CASE m.type = "Append" ->
            {m.prev} \cup {[index |-> m.prev.index + i, term |-> m.entries[i].term]
                              : i \in DOMAIN m.entries}
      [] m.type = "Snapshot" -> {IdAt(m.log, i) : i \in DOMAIN m.log}
      [] m.type = "Heartbeat" -> {}

(* After `RestartAndAdopt`, a node may hear a former leader with other entries. But that leader has
   never committed them. *)
IsShownAsCommitted(m, id) == id.index <= CommitOf(m)

(* No log can have both this entry and the committed ones. Terms never decrease along a log. *)
Excludes(s, id) ==
    IF id.index <= s.commit THEN ~Holds(s.log, id) ELSE id.term < IdAt(s.log, s.commit).term

Contradicts(m, n) == \E id \in IdsOf(m) : IsShownAsCommitted(m, id) /\ Excludes(node[n], id)

FollowerHasProof(n) ==
    \E m \in LeaderMessages : m.from # n /\ m.term >= node[n].term /\ Contradicts(m, n)

----------------------------------------------------------------------------------------------------
(* No election and no commit can happen without a sole voter. *)

IsSoleVoter(n) ==
    LET s == node[n] IN
    /\ Voters(Members(s.log)) = {n}
    /\ Members(Prefix(s.log, s.commit)) = Members(s.log)

(* A node that receives its log again passes through memberships that are long gone. *)
HasWholeLog(n) == ~IsDamaged(n) /\ AcceptsOwnLog(n)

(* The leader that has made node n the sole voter may still lead its term. *)
MissedElection(n, m) == m.term > node[n].term \/ (m.term = node[n].term /\ node[n].role = "leader")

MissedCommit(n, m) ==
    IF CommitOf(m) > Len(node[n].log) THEN TRUE
    ELSE IdAt(node[n].log, CommitOf(m)).term > m.term \/ Contradicts(m, n)

SoleVoterHasProof(n) ==
    /\ IsSoleVoter(n) /\ HasWholeLog(n)
    /\ \E m \in LeaderMessages : m.from # n /\ (MissedElection(n, m) \/ MissedCommit(n, m))

----------------------------------------------------------------------------------------------------
(* Properties *)

NoProof == \A n \in Nodes : node[n].commit > 0 => ~FollowerHasProof(n) /\ ~SoleVoterHasProof(n)

(* There is no false alarm. `StateMachineSafety` says that there is only one history. *)
ProofNeedsFork == NoProof \/ ~StateMachineSafety

(* Only the entries of the leader's own term decide a commit. If a follower may acknowledge such an
   entry, it has that entry, even after a fork. *)
AcksAreTrue ==
    \A leader \in {n \in Nodes : node[n].role = "leader"}, n \in Nodes :
        LET id == IdAt(node[leader].log, Min(node[n].verified, Len(node[leader].log))) IN
        node[n].term = node[leader].term /\ id.term = node[n].term => Holds(node[n].log, id)

====================================================================================================

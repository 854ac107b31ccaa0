------------------------------------------- MODULE Reads -------------------------------------------
(* When a leader may tell another node the index to read at, without a round of heartbeats.

   A round shows that a majority was still in the leader's term after the read had arrived (thesis
   §6.4). The request shows that for its sender, and the leader knows it of itself. If these two are
   a majority, no later leader was elected before the read arrived. No clock is needed.

   A damaged node counts like any other, because its term never goes back (`MayStartIn`). The term
   of a rolled-back node does, so it asks only when its survey lets it follow a leader.

   The answer also tells the leader's commit index. For that, it is a `Heartbeat` of `Raft`. *)
EXTENDS Rollbacks

(* Reads do not affect each other, so one is enough. Its request stays in the network. It may reach
   any node at any later time, also after restarts, elections and changes of the membership. *)
VARIABLE request

NoRequest == [from |-> None, term |-> 0, needs |-> 0]

(* Node n asks after a read has arrived. `needs` is history: the read must see that many entries. *)
Ask(n) ==
    /\ request = NoRequest
    /\ MayFollowLeader(n)
    /\ MaySend(n, [type |-> "Other", from |-> n, term |-> node[n].term])
    /\ request' = [from |-> n, term |-> node[n].term, needs |-> Len(committed)]

IsAskedInOwnTerm(n) == request.term = node[n].term

(* Until then, a new leader does not know what earlier ones have committed. *)
KnowsCommit(n) == IsOfOwnTerm(n, node[n].commit)

(* By the newest membership, committed or not. A learner counts for nothing, and neither does a
   leader that is no longer a voter. *)
AreQuorum(n, asker) == IsQuorum({n, asker}, Members(node[n].log))

MayAnswerAtOnce(n) ==
    /\ request # NoRequest
    /\ node[n].role = "leader"
    /\ IsAskedInOwnTerm(n)
    /\ KnowsCommit(n)
    /\ AreQuorum(n, request.from)

---------------------------------------------------------------------------------------------------
(* The answer is the commit index. It covers all that was committed when the read arrived. *)

ReadsAreCurrent == \A n \in Nodes : MayAnswerAtOnce(n) => node[n].commit >= request.needs

====================================================================================================

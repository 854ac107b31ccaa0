------------------------------------------- MODULE Logs -------------------------------------------
(* Logs, memberships and majorities. This module has no variables. *)
EXTENDS Naturals, Sequences, FiniteSets

Min(a, b) == IF a < b THEN a ELSE b
Max(a, b) == IF a > b THEN a ELSE b

---------------------------------------------------------------------------------------------------
(* A membership has three sets of nodes: `voters`, `outgoing` and `learners`. It is joint if it has
   outgoing voters. Then each decision needs a majority of both halves (paper §6). *)

NoMembers == [voters |-> {}, outgoing |-> {}, learners |-> {}]

IsJoint(members) == members.outgoing # {}

Halves(members) == IF IsJoint(members) THEN {members.voters, members.outgoing} ELSE {members.voters}

Voters(members) == members.voters \cup members.outgoing

IsMajority(nodes, half) == Cardinality(nodes \cap half) >= Cardinality(half) \div 2 + 1

IsQuorum(nodes, members) == \A half \in Halves(members) : IsMajority(nodes, half)

(* The voters change only through a joint membership. A new voter is a learner first. *)
MayFollow(old, new) ==
    IF IsJoint(old)
    THEN new.voters = old.voters /\ ~IsJoint(new)
    ELSE /\ new.voters # {}
         /\ new.voters \subseteq old.voters \cup old.learners
         /\ new.outgoing = IF new.voters = old.voters THEN {} ELSE old.voters

---------------------------------------------------------------------------------------------------
(* A log is a sequence of entries. Each has a `term`, a `command`, and the `members` that are in
   force from this entry on. So the last entry has the membership in force, committed or not
   (thesis §4.1). *)

Members(log) == IF log = <<>> THEN NoMembers ELSE log[Len(log)].members

Prefix(log, index) == SubSeq(log, 1, index)

(* An index and a term identify an entry, and all entries before it (Log Matching). *)
IdAt(log, index) == [index |-> index, term |-> IF index = 0 THEN 0 ELSE log[index].term]

LastId(log) == IdAt(log, Len(log))

Holds(log, id) == id.index <= Len(log) /\ IdAt(log, id.index) = id

Match(a, b) == \A i \in DOMAIN a : Holds(b, IdAt(a, i)) => a[i] = b[i] /\ Holds(b, IdAt(a, i - 1))

(* Whether a log that ends at `a` is at least as up-to-date as one that ends at `b` (§5.4.1). *)
AtLeast(a, b) == a.term > b.term \/ (a.term = b.term /\ a.index >= b.index)

===================================================================================================

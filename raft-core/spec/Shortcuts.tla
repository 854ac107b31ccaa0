----------------------------------------- MODULE Shortcuts -----------------------------------------
(* Wrong rules that look right. `models.toml` replaces a rule of another module with each, and TLC
   must find a counterexample. This shows that the rule is needed, and that the models are
   large enough to notice. *)
EXTENDS Model

Always(n) == TRUE
AlwaysBoth(a, b) == TRUE

(* Raft *)

OfAnyTerm(n, index) == index > 0

WithoutJoint(old) == {Settled(voters) : voters \in LaterVoters \ {old.voters}}

(* Claims *)

Newest(old, new) == new

ReachedInMemory(n) == Reaches(node[n].log, claim[n])

ReachedOrHeardLaterLeader(n) ==
    \/ Reaches(disk[n].log, claim[n])
    \/ node[n].term > claim[n].last.term /\ node[n].verified > 0

Had(n, id) ==
    IF id.index <= Len(node[n].log)
    THEN Holds(node[n].log, id)
    ELSE IsDamaged(n) /\ Holds(claim[n].log, id)

ReachedOrDeniedByQuorum(n) ==
    LET missing == IdAt(claim[n].log, Min(Len(node[n].log) + 1, Len(claim[n].log))) IN
    \/ Reaches(disk[n].log, claim[n])
    \/ IsQuorum({other \in Nodes : ~Had(other, missing)}, Members(node[n].log))

(* Terms and bounds *)

TermOfAPeer(n, term) == \E peer \in Nodes \ {n} : term = node[peer].term

SameTerm(n, term) == term = disk[n].term

BoundOfTerm(d, term) == [last |-> [index |-> 0, term |-> term + 1], log |-> d.log]

BoundOfFirstEntry(d, term) == BoundOfTerm(d, d.log[1].term)

(* Reads *)

CountsAnyAsker(n, asker) ==
    \A half \in Halves(Members(node[n].log)) :
        2 * Cardinality(({n} \cap half) \cup {asker}) > Cardinality(half)

CountsAnyLeader(n, asker) ==
    \A half \in Halves(Members(node[n].log)) :
        2 * Cardinality({n} \cup ({asker} \cap half)) > Cardinality(half)

OfNewVoters(n, asker) == IsMajority({n, asker}, Members(node[n].log).voters)

(* Rollbacks *)

Nobody(members) == {}

IncomingHalf(members) == members.voters

OutgoingHalf(members) == IF IsJoint(members) THEN members.outgoing ELSE members.voters

Once == 1

Uninformed(s, term) == s

EndOnDisk(voter) == LastId(disk[voter].log)

EndOfCommitted(voter) == IdAt(node[voter].log, node[voter].commit)

HasAsked(n) == ~IsAsking(n)

IsNotAlone(n, members) == Voters(members) # {n}

(* Forks *)

TrustingCommitted(s, term) ==
    [s EXCEPT !.term = term, !.vote = None, !.role = "follower", !.verified = s.commit]

LeadsSameOrLaterTerm(n, m) == m.term >= node[n].term

----------------------------------------------------------------------------------------------------
(* Some counterexamples are long. These conditions leave out states that do not lead to them. *)

(* The first leader commits an entry, and there is a fault, before the next election begins. *)
FaultBeforeElection == \A n \in Nodes : node[n].term > 2 => committed # <<>> /\ faults > 0

(* The first leader commits an entry before the next election begins. *)
CommitBeforeElection == \A n \in Nodes : node[n].term > 2 => committed # <<>>

(* Before the next election, an entry is committed, and a rolled-back follower stops asking. *)
RollbackBeforeElection ==
    /\ backup.node \notin Leaders
    /\ \A n \in Nodes :
        node[n].term > 2 => committed # <<>> /\ \E o \in Nodes : IsRolledBack(o) /\ ~IsAsking(o)

(* The first leader reaches nobody and proposes nothing. Faults come after the next election. *)
FirstLeaderIsAlone ==
    /\ faults > 0 => Len(elected) > 1
    /\ \A n \in Nodes :
        /\ Len(node[n].log) > 2 => node[n].log[3].term > 2
        /\ n \notin Leaders /\ node[n].term = 2 => Len(node[n].log) = 1

====================================================================================================

----------------------------------------- MODULE Rollbacks -----------------------------------------
(* How a node takes part after its disk has returned to an earlier state (docs/reference/guarantees.md#rollbacks).

   The node may have forgotten entries, terms and votes, and cannot notice that. So it begins each
   restart with a survey of the other voters.

   - It asks the voters of both halves, twice (`Surveyed`, `Rounds`). Until then, it does not vote,
     campaign or follow a leader (`IsAsking`).
   - It enters the latest of their terms, and casts no vote up to that term (`Informed`,
     `IsVoteFree`).
   - It helps to elect only a log that is as up-to-date as the best answer (`Accepts`).
   - If a leader shows that it lacks committed entries, it claims them (`ClaimForgotten`).

   The properties of `Raft`, `Healing` and `Reads` then hold, if the rollback is `WithinLimits` and
   the node does not `GiveUp`. `Model` combines these steps with the others. *)
EXTENDS Healing

VARIABLES
    survey,  \* survey[n] is in the memory of node n.
    backup   \* A copy of the `disk` of one `node`. The rollback uses it up.

NoSurvey ==
    [rounds   |-> 0,             \* The number of rounds that are not complete.
     voters   |-> {},            \* The nodes to ask in each round.
     answered |-> {},            \* The nodes that have answered in this round.
     term     |-> 0,             \* The node may have voted in each term up to this one.
     best     |-> LastId(<<>>)]  \* The end of the best log, until the node has caught up.

NoBackup == [node |-> None, disk |-> None]

----------------------------------------------------------------------------------------------------
(* The survey *)

IsAsking(n) == survey[n].rounds > 0

Surveyed(members) == Voters(members)

(* During the first round, a leader can commit an entry on voters that have answered already, and
   lose its own unsynced copy before it answers. *)
Rounds == 2

(* This is a part of each step that restarts node n. *)
BeginSurvey(n) ==
    LET voters == Surveyed(Members(node'[n].log)) \ {n}
        begun  == [NoSurvey EXCEPT !.rounds = Rounds, !.voters = voters]
    IN  survey' = [survey EXCEPT ![n] = IF voters = {} THEN NoSurvey ELSE begun]

Informed(s, term) == IF term > s.term THEN InTerm(s, term) ELSE s

(* It includes unsynced entries, because a leader can commit them without its own disk. *)
ReportedEnd(voter) == LastId(node[voter].log)

Better(a, b) == IF AtLeast(a, b) THEN a ELSE b

AfterRound(v) == IF v.answered = v.voters THEN [v EXCEPT !.rounds = @ - 1, !.answered = {}] ELSE v

(* Once its log has reached the best one, the node votes by its log alone. *)
CaughtUp(v, log) ==
    IF v.rounds = 0 /\ AtLeast(LastId(log), v.best) THEN [v EXCEPT !.best = NoSurvey.best] ELSE v

(* One voter answers. Anything can happen before the next one does. The answer arrives at once,
   because a delay would only keep node n waiting. *)
HearVoter(n, voter) ==
    /\ IsAsking(n) /\ voter \in survey[n].voters \ survey[n].answered
    /\ HasDurableVote(voter)
    /\ node' = [node EXCEPT ![n] = Informed(@, node[voter].term)]
    /\ LET heard == [survey[n] EXCEPT !.answered = @ \cup {voter},
                                      !.term = Max(node[n].term, Max(@, node[voter].term)),
                                      !.best = Better(@, ReportedEnd(voter))]
       IN  survey' = [survey EXCEPT ![n] = CaughtUp(AfterRound(heard), node[n].log)]

(* This is a part of each step that may change the log of node n. *)
CatchUp(n) == survey' = [survey EXCEPT ![n] = CaughtUp(@, node'[n].log)]

(* The survey times out. This is the worst case: raft-core keeps some of what it has heard. *)
GiveUp(n) == survey' = [survey EXCEPT ![n] = NoSurvey]

(* An uncommitted entry may get lost on all nodes. A claim to it could block elections for good. *)
Claimed(leader) == IdAt(node[leader].log, node[leader].commit)

(* raft-core also demands that node n has acknowledged an entry that it lacks. That only avoids
   needless repairs. The claim is stored together with the term. *)
ClaimForgotten(n, leader) ==
    /\ IsAsking(n) /\ claim[n] = NoClaim
    /\ node[leader].role = "leader" /\ disk[n].term >= node[leader].term
    /\ ~AtLeast(LastId(node[n].log), Claimed(leader))
    /\ claim' = [claim EXCEPT ![n].last = Claimed(leader)]

----------------------------------------------------------------------------------------------------
(* Each of these rules adds a condition to a step of `Raft`. *)

(* The node may have helped to commit any entry up to the end of the best log. *)
Accepts(n, last) == ~IsAsking(n) /\ AtLeast(last, survey[n].best)

AcceptsOwnLog(n) == Accepts(n, LastId(node[n].log))

(* If the node has forgotten a vote, the candidate has stored that term. *)
IsVoteFree(n) == node[n].term > survey[n].term

SurveyCampaign(n) == AcceptsOwnLog(n) /\ HealingCampaign(n)

SurveyVote(n, m) == HealingVote(n, m) /\ Accepts(n, m.last) /\ IsVoteFree(n)

(* A forgotten vote may have deposed the leader. *)
MayFollowLeader(n) == ~IsAsking(n)

----------------------------------------------------------------------------------------------------
(* The rollback *)

CopyDisk(n) == backup = NoBackup /\ backup' = [node |-> n, disk |-> disk[n]]

IsRolledBack(n) == backup = [node |-> n, disk |-> None]

KeepsMembership(n, members) == members = Members(node[n].log)

(* A node votes for candidates that it takes for learners, but it does not ask them. *)
KnowsAllVoters(members) == \A other \in Nodes : MayBeVoter(other) => other \in Voters(members)

(* A sole voter commits without a witness. Its acknowledgements from the joint membership before
   count for that too. *)
HasWitness(n, members) == members.voters # {n}

WithinLimits(n, members) ==
    KeepsMembership(n, members) /\ KnowsAllVoters(members) /\ HasWitness(n, members)

RollBack(n) ==
    /\ backup.node = n /\ backup.disk \notin {None, disk[n]}
    /\ WithinLimits(n, Members(backup.disk.log))
    /\ disk' = [disk EXCEPT ![n] = backup.disk]
    /\ node' = [node EXCEPT ![n] = Started(backup.disk)]
    /\ backup' = [backup EXCEPT !.disk = None]
    /\ LoseWrites(n)
    /\ BeginSurvey(n)

====================================================================================================

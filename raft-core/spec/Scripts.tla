------------------------------------------ MODULE Scripts ------------------------------------------
(* Counterexamples that are too long for a complete search. A script says which nodes act in which
   order. Each line stands for one or more steps of `Model`, and TLC tries all that fit.

   Each script runs twice. It must violate its property with the wrong rule, but not with the right
   one. At the start, node "a" leads term 2. *)
EXTENDS Shortcuts

CONSTANT Script

VARIABLE line  \* The position in the script.

Does(n, what) ==
    LET s == node[n]
        t == node'[n]
        acts == t # s /\ UNCHANGED <<backup, faults>> /\ ~IsAsking(n)
    IN  CASE what = "leads"      -> acts /\ t.role = "leader"
          [] what = "campaigns"  -> acts /\ t.role = "candidate"
          [] what = "votes"      -> acts /\ t.role = "follower" /\ t.verified = 0
          [] what = "follows"    -> acts /\ t.role = "follower" /\ t.verified > 1
          [] what = "syncs"      -> t = s /\ disk'[n] # disk[n]
          [] what = "is copied"  -> backup = NoBackup /\ backup'.node = n
          [] what = "rolls back" -> ~IsRolledBack(n) /\ IsRolledBack(n)'
          [] what = "surveys"    -> IsAsking(n) /\ survey'[n] # survey[n]
          [] what = "restarts"   -> t # s /\ faults' > faults

ScriptInit == ModelInit /\ line = 0

ScriptNext ==
    /\ ModelNext
    /\ \E next \in {line, line + 1} \cap DOMAIN Script :
        Does(Script[next][1], Script[next][2]) /\ line' = next

----------------------------------------------------------------------------------------------------

(* The leader commits its no-op, and begins to replace itself with "d". *)
BeginChange == << <<"b", "follows">>, <<"a", "leads">> >>

(* "b" forgets an entry that only the leader has. With "d", the leader then commits it. *)
OutgoingWitness ==
    BeginChange \o
    << <<"b", "follows">>, <<"b", "is copied">>, <<"b", "follows">>, <<"b", "rolls back">>,
       <<"b", "surveys">>, <<"d", "follows">>, <<"a", "leads">>,
       <<"b", "campaigns">>, <<"c", "votes">>, <<"b", "leads">> >>

(* "b" forgets its vote for "d", and helps to elect "c" in the same term. *)
VoteTwice ==
    << <<"d", "follows">>, <<"d", "campaigns">>,
       <<"b", "is copied">>, <<"b", "votes">>, <<"b", "rolls back">>, <<"b", "surveys">>,
       <<"a", "votes">>, <<"d", "leads">>,
       <<"c", "follows">>, <<"c", "campaigns">>, <<"b", "votes">>, <<"c", "leads">> >>

UnknownWitness == BeginChange \o VoteTwice

IncomingWitness == BeginChange \o << <<"b", "follows">> >> \o VoteTwice

(* "b" acknowledges an entry after the joint membership, and forgets it. The leader makes "b" the
   sole voter, commits that entry, and loses its own unsynced copy. *)
UnsyncedHandover ==
    << <<"a", "leads">>, <<"a", "syncs">>, <<"a", "leads">>,
       <<"b", "follows">>, <<"b", "syncs">>, <<"b", "is copied">>,
       <<"b", "follows">>, <<"b", "syncs">>, <<"b", "rolls back">>,
       <<"a", "leads">>, <<"a", "restarts">>, <<"b", "surveys">>,
       <<"b", "campaigns">>, <<"b", "syncs">>, <<"a", "votes">>, <<"a", "syncs">>,
       <<"b", "leads">> >>

(* "a" compacts entries that "b" forgets. Then "c" leads with other entries at these indexes. *)
ForkBelowSnapshot ==
    << <<"a", "leads">>, <<"b", "is copied">>, <<"b", "follows">>, <<"a", "leads">>,
       <<"b", "rolls back">>, <<"b", "surveys">>,
       <<"c", "campaigns">>, <<"b", "votes">>, <<"c", "leads">>,
       <<"a", "votes">>, <<"a", "follows">> >>

(* Figure 8. The learner "d" adopts an entry of term 2 that was committed in term 4. It can still
   hear the leader of term 3. *)
FormerLeader ==
    << <<"d", "follows">>,
       <<"b", "campaigns">>, <<"c", "votes">>, <<"b", "leads">>,
       <<"a", "votes">>, <<"a", "campaigns">>, <<"c", "votes">>, <<"a", "leads">>,
       <<"c", "follows">>, <<"a", "leads">>, <<"d", "restarts">> >>

====================================================================================================

------------------------------------------ MODULE Healing ------------------------------------------
(* How a node takes part after damage to its disk.

   A damaged node keeps the start of its log, as far as it can read it. So it acknowledges and
   applies nothing that it has lost, and a leader refills it like a slow follower. But it may have
   helped to commit the lost entries. So it remembers where its log ended: its claim.

   - It claims its old last entry, or a bound. More damage never lowers the claim (`LastEntry`,
     `Bound`, `Later`).
   - It judges candidates by its claim, acknowledges only what it can read, and does not campaign
     (`RespectsClaim`, `MayCampaign`).
   - After losing its vote or the end of its log, it starts in a new term (`MayStartIn`).
   - Without a leader, it takes entries and snapshots from any node (`RepairEntry`,
     `RepairSnapshot`).
   - The claim ends when the log on the disk reaches it (`EndClaim`).

   `Model` combines these steps with those of `Raft`. *)
EXTENDS Raft

VARIABLE claim   \* claim[n] is on the disk of node n, apart from the log.

NoClaim ==
    [last  |-> LastId(<<>>),  \* The last entry before the damage, or a bound for it.
     log   |-> <<>>]          \* The log before the damage. Parts of it are left in the damaged files.

Reaches(log, c) == AtLeast(LastId(log), c.last)

IsDamaged(n) == ~Reaches(node[n].log, claim[n])

---------------------------------------------------------------------------------------------------
(* Damage *)

LastEntry(d) == [last |-> LastId(d.log), log |-> d.log]

(* If the end of the log is unreadable, it may have had any entry of the node's term. This bound is
   after all of them, and before each entry of the next term. *)
Bound(d, term) == [last |-> [index |-> 0, term |-> term], log |-> d.log]

(* Damage during a repair does not lower the claim. *)
Later(old, new) == IF AtLeast(old.last, new.last) THEN old ELSE new

(* Node n restarts with what is left of its log, and the given term, vote and claim. *)
RestartDamaged(n, log, term, vote, new) ==
    LET snapshot == IF Holds(log, IdAt(disk[n].log, disk[n].snapshot)) THEN disk[n].snapshot ELSE 0
        left == [term |-> term, vote |-> vote, log |-> log, snapshot |-> snapshot,
                 commit |-> snapshot]
    IN  /\ disk' = [disk EXCEPT ![n] = left]
        /\ node' = [node EXCEPT ![n] = Started(left)]
        /\ claim' = [claim EXCEPT ![n] = Later(@, new)]
        /\ LoseWrites(n)

(* In these three steps, `log` is the start of the log on the disk. If the damage has hidden a
   truncation, it is the start of an earlier log of this node. *)
LoseEntries(n, log) ==
    /\ log # disk[n].log
    /\ RestartDamaged(n, log, disk[n].term, disk[n].vote, LastEntry(disk[n]))

(* A node that has lost its vote must stay out of each term in which it may have voted. It starts at
   its term limit, which it always keeps above its term. *)
MayStartIn(n, term) == term > disk[n].term

LoseVote(n, log, term) ==
    /\ MayStartIn(n, term)
    /\ RestartDamaged(n, log, term, None, LastEntry(disk[n]))

(* No entry of the old term reaches a bound. The new term forces an election, and the no-op of the
   next leader does. *)
LoseEnd(n, log, term) ==
    /\ MayStartIn(n, term)
    /\ RestartDamaged(n, log, term, None, Bound(disk[n], term))

---------------------------------------------------------------------------------------------------
(* Repair *)

(* The claim ends when the log on the disk is as up-to-date as the lost one. Until then, a crash
   would leave a short log without a claim. *)
MayEndClaim(n) == Reaches(disk[n].log, claim[n])

EndClaim(n) ==
    /\ claim[n] # NoClaim
    /\ MayEndClaim(n)
    /\ claim' = [claim EXCEPT ![n] = NoClaim]

(* Without a leader, a damaged node takes entries from the files of any node, damaged or not. An
   index and a term identify an entry, so this needs no vote. *)
LogsOnDisks == {node[o].log : o \in Nodes} \cup {claim[o].log : o \in Nodes}

Fits(n, prev) == Holds(node[n].log, prev)

(* If it replaces entries that a leader has sent, it ends that leader's term. *)
RepairEntry(n) ==
    LET s == node[n] IN
    /\ IsDamaged(n)
    /\ \E copy \in LogsOnDisks : \E i \in s.commit + 1..Min(Len(copy), Len(s.log) + 1) :
        /\ copy[i].term <= s.term
        /\ Fits(n, IdAt(copy, i - 1))
        /\ ~Holds(s.log, IdAt(copy, i))
        /\ LET t == IF i <= Len(s.log) THEN InTerm(s, s.term + 1) ELSE s
           IN  node' = [node EXCEPT ![n] = [t EXCEPT !.log = Append(Prefix(@, i - 1), copy[i])]]

RepairSnapshot(n) ==
    /\ IsDamaged(n)
    /\ \E o \in Nodes :
        LET end == node[o].snapshot
            log == Prefix(node[o].log, end)
        IN  /\ end > node[n].commit /\ log[end].term <= node[n].term
            /\ ~Holds(node[n].log, LastId(log))
            /\ node' = [node EXCEPT ![n].log = log, ![n].snapshot = end, ![n].commit = end,
                                    ![n].verified = Min(@, node[n].commit)]

---------------------------------------------------------------------------------------------------
(* Elections. Each rule adds a condition to a step of `Raft`. *)

(* A voter judges candidates by the log that it had. *)
RespectsClaim(m, n) == AtLeast(m.last, claim[n].last)

(* Its own vote would count for a log that lacks what it may have helped to commit. *)
MayCampaign(n) == ~IsDamaged(n)

HealingCampaign(n) == MayCampaign(n) /\ Campaign(n)

HealingVote(n, m) == Vote(n, m) /\ RespectsClaim(m, n)

---------------------------------------------------------------------------------------------------
(* The properties of `Raft` still hold. These two come in addition. *)

(* Other nodes may still have the lost log, so Log Matching must hold for it too. *)
LostLogMatching == \A n \in Nodes : Match(node[n].log, claim[n].log)

(* Each leader that a damaged node accepts can end its claim. It only has to send its log. *)
LeaderCanHeal ==
    \A leader, n \in Nodes :
        node[leader].role = "leader" /\ node[leader].term >= node[n].term =>
            Reaches(node[leader].log, claim[n])

====================================================================================================

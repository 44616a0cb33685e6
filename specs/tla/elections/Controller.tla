----------------------------- MODULE Controller -----------------------------
(* A broker group under a controller (ref:ha#4.5, #5; ref:ha-semantics#C5). The controller is one reliable process here.                 *)
(* It may elect at any time, so a former master may still run. Proposals, reports and the news of an election may come late or never.    *)
(* A power cut takes a master's last uncommitted record. A slave reports only durable records. Nobody loses a disk.                      *)
EXTENDS Epochs, TLC

CONSTANTS Brokers, MaxEpoch,
          MaxRecords,   \* in all
          MaxChanges,   \* accepted proposals
          KeepSet,      \* FALSE: an election leaves the winner alone in the set, as Apache's controller does
          Union,        \* FALSE: a master does not wait for the slaves that it has only proposed (apache/rocketmq #5663)
          Patient,      \* FALSE: a master stops waiting for a slave before the controller has removed it (ref:ha#H17, #H20)
          AllAck,       \* FALSE: two copies commit a record (allAckInSyncStateSet=false)
          Clean,        \* FALSE: any broker may be elected (enableElectUncleanMaster)
          Fenced,       \* FALSE: the controller accepts a proposal with an old epoch of the set
          NewEpoch      \* FALSE: a master resumes its epoch after a restart, as Apache's broker does

VARIABLES group,        \* the controller's state
          proposals,    \* those on their way to the controller
          log, epochs,
          known,        \* broker -> the newest master epoch that it knows
          lead,         \* broker -> what it remembers as a master
          written,      \* the number of records so far; each record is its own number
          committed     \* the longest sequence that any master has committed
vars == <<group, proposals, log, epochs, known, lead, written, committed>>

NoLead == [members |-> {}, setEpoch |-> 0, asked |-> {}, acks |-> [s \in Brokers |-> 0], committed |-> 0]
Leads(m) == lead[m].members # {}

Init == /\ \E m \in Brokers : group = [master |-> m, epoch |-> 1, set |-> {m}, setEpoch |-> 1]
        /\ proposals = {} /\ log = [b \in Brokers |-> <<>>] /\ epochs = [b \in Brokers |-> {}] /\ known = [b \in Brokers |-> 0]
        /\ lead = [b \in Brokers |-> NoLead] /\ written = 0 /\ committed = <<>>

\* The controller. A proposal that it would refuse for ever is dropped at once.

Elect(b) == /\ group.epoch < MaxEpoch /\ (Clean => b \in group.set)
            /\ group' = [master |-> b, epoch |-> group.epoch + 1, setEpoch |-> group.setEpoch + 1,
                         set |-> IF KeepSet /\ b \in group.set THEN group.set ELSE {b}]
            /\ proposals' = {}
            /\ UNCHANGED <<log, epochs, known, lead, written, committed>>

Accept(set) == /\ group.setEpoch - group.epoch < MaxChanges
               /\ group' = [group EXCEPT !.set = set, !.setEpoch = @ + 1]
               /\ proposals' = IF Fenced THEN {} ELSE proposals \ {set}
               /\ UNCHANGED <<log, epochs, known, lead, written, committed>>

\* A master.

Begin(m) == /\ group.master = m /\ (known[m] < group.epoch \/ (~NewEpoch /\ ~Leads(m)))
            /\ known' = [known EXCEPT ![m] = group.epoch]
            /\ epochs' = [epochs EXCEPT ![m] = IF known[m] = group.epoch THEN @ ELSE Opened(@, log[m], group.epoch)]
            /\ lead' = [lead EXCEPT ![m] = [NoLead EXCEPT !.members = group.set, !.setEpoch = group.setEpoch]]
            /\ UNCHANGED <<group, proposals, log, written, committed>>

Write(m) == /\ Leads(m) /\ written < MaxRecords
            /\ written' = written + 1 /\ log' = [log EXCEPT ![m] = Append(@, written')]
            /\ UNCHANGED <<group, proposals, epochs, known, lead, committed>>

Propose(m, set) ==
    /\ Leads(m) /\ lead[m].setEpoch = group.setEpoch /\ m \in set /\ set # lead[m].members
    /\ \A s \in set \ lead[m].members : lead[m].acks[s] >= Max({lead[m].committed, Start(epochs[m])})
    /\ proposals' = proposals \cup {set}
    /\ lead' = [lead EXCEPT ![m].asked = IF Union THEN @ \cup (set \ lead[m].members) ELSE @, ![m].members = IF Patient THEN @ ELSE @ \cap set]
    /\ UNCHANGED <<group, log, epochs, known, written, committed>>

Learn(m) == /\ Leads(m) /\ known[m] = group.epoch /\ lead[m].setEpoch < group.setEpoch
            /\ lead' = [lead EXCEPT ![m].members = group.set, ![m].setEpoch = group.setEpoch, ![m].asked = {}]
            /\ UNCHANGED <<group, proposals, log, epochs, known, written, committed>>

Commit(m) ==
    /\ Leads(m)
    /\ \E end \in lead[m].committed + 1 .. Len(log[m]) :
           LET awaited == (lead[m].members \cup lead[m].asked) \ {m}
               have == {s \in awaited : lead[m].acks[s] >= end}
           IN /\ have = awaited \/ (~AllAck /\ have # {})
              /\ lead' = [lead EXCEPT ![m].committed = end] /\ committed' = Longer(committed, Take(log[m], end))
    /\ UNCHANGED <<group, proposals, log, epochs, known, written>>

\* A slave. It neither copies from nor reports to a master when it knows a later epoch.

Join(s, m) == /\ Leads(m) /\ ~Leads(s) /\ known[s] <= known[m] /\ epochs[s] # epochs[m]
              /\ known' = [known EXCEPT ![s] = known[m]]
              /\ log' = [log EXCEPT ![s] = Take(@, CommonEnd(epochs[s], @, epochs[m], log[m]))]
              /\ epochs' = [epochs EXCEPT ![s] = epochs[m]]
              /\ UNCHANGED <<group, proposals, lead, written, committed>>

Follows(s, m) == Leads(m) /\ ~Leads(s) /\ known[s] = known[m] /\ epochs[s] = epochs[m] /\ Len(log[s]) <= Len(log[m])

Copy(s, m) == /\ Follows(s, m) /\ Len(log[s]) < Len(log[m])
              /\ log' = [log EXCEPT ![s] = Append(@, log[m][Len(@) + 1])]
              /\ UNCHANGED <<group, proposals, epochs, known, lead, written, committed>>

Report(s, m) == /\ Follows(s, m) /\ lead' = [lead EXCEPT ![m].acks[s] = Len(log[s])]
                /\ UNCHANGED <<group, proposals, log, epochs, known, written, committed>>

\* Faults. A former master that learns of the next one does the same as in a restart.

Restart(b) == Leads(b) /\ lead' = [lead EXCEPT ![b] = NoLead] /\ UNCHANGED <<group, proposals, log, epochs, known, written, committed>>

PowerCut(b) == /\ Leads(b) /\ Len(log[b]) > Max({lead[b].committed, Start(epochs[b])})
               /\ log' = [log EXCEPT ![b] = Take(@, Len(@) - 1)] /\ lead' = [lead EXCEPT ![b] = NoLead]
               /\ UNCHANGED <<group, proposals, epochs, known, written, committed>>

Next == \/ \E set \in proposals : Accept(set)
        \/ \E a \in Brokers : \/ Elect(a) \/ Begin(a) \/ Write(a) \/ Learn(a) \/ Commit(a) \/ Restart(a) \/ PowerCut(a)
                              \/ \E set \in SUBSET Brokers : Propose(a, set)
                              \/ \E b \in Brokers \ {a} : Join(a, b) \/ Copy(a, b) \/ Report(a, b)
Spec == Init /\ [][Next]_vars
Renamings == Permutations(Brokers)

LogsMatch == Matching(epochs, log)
\* The elected master has every committed record, also one that a former master commits late. No master commits another record there.
NoLoss == /\ IsPrefix(committed, log[group.master])
          /\ \A m \in Brokers : IsPrefix(Take(log[m], lead[m].committed), committed)
MembersHaveAll == \A b \in group.set : IsPrefix(committed, log[b])
=============================================================================

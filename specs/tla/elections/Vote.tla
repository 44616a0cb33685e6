-------------------------------- MODULE Vote --------------------------------
(* A broker group that votes: Raft, with the term as the epoch and the log offset as the index (ref:ha#7, ref:ha-semantics#C6).          *)
(* A slave finds the point of truncation by the lists of epochs. A record is the number of the epoch in which it was written.            *)
(* Votes and reports may be counted late. A record is durable when it is written. Nobody loses a disk.                                   *)
EXTENDS Epochs, TLC

CONSTANTS Brokers, MaxEpoch,
          MaxRecords,   \* of each log
          OwnRecord,    \* FALSE: a majority commits records of earlier epochs too (ref:ha#H30, figure 8 of the Raft paper)
          DurableVote   \* FALSE: a restart forgets the vote (ref:ha#H26)

VARIABLES log, epochs, term,
          voted,        \* broker -> whether it has voted in its term
          role,
          votes,        \* candidate -> the brokers that voted for it
          acks,         \* master -> slave -> its last report
          committed     \* the longest sequence that any master has committed
vars == <<log, epochs, term, voted, role, votes, acks, committed>>

NoAcks == [s \in Brokers |-> 0]
IsMajority(S) == 2 * Cardinality(S) > Cardinality(Brokers)
AsGood(a, b) == LET mine == LastEpoch(epochs[a], log[a])
                    theirs == LastEpoch(epochs[b], log[b])
                IN mine > theirs \/ (mine = theirs /\ Len(log[a]) >= Len(log[b]))

Init == /\ log = [b \in Brokers |-> <<>>] /\ epochs = [b \in Brokers |-> {}] /\ term = [b \in Brokers |-> 0]
        /\ voted = [b \in Brokers |-> FALSE] /\ role = [b \in Brokers |-> "slave"] /\ votes = [b \in Brokers |-> {}]
        /\ acks = [b \in Brokers |-> NoAcks] /\ committed = <<>>

Becomes(b, newRole, newTerm, hasVoted) ==
    /\ role' = [role EXCEPT ![b] = newRole] /\ term' = [term EXCEPT ![b] = newTerm] /\ voted' = [voted EXCEPT ![b] = hasVoted]
    /\ acks' = [acks EXCEPT ![b] = NoAcks]

Campaign(c) == /\ role[c] # "master" /\ term[c] < MaxEpoch
               /\ Becomes(c, "candidate", term[c] + 1, TRUE) /\ votes' = [votes EXCEPT ![c] = {c}]
               /\ UNCHANGED <<log, epochs, committed>>

Grant(v, c) == /\ role[c] = "candidate" /\ (term[v] < term[c] \/ (term[v] = term[c] /\ ~voted[v])) /\ AsGood(c, v)
               /\ Becomes(v, "slave", term[c], TRUE) /\ votes' = [votes EXCEPT ![c] = @ \cup {v}, ![v] = {}]
               /\ UNCHANGED <<log, epochs, committed>>

Win(c) == /\ role[c] = "candidate" /\ IsMajority(votes[c])
          /\ Becomes(c, "master", term[c], TRUE) /\ votes' = [votes EXCEPT ![c] = {}]
          /\ epochs' = [epochs EXCEPT ![c] = Opened(@, log[c], term[c])]
          /\ UNCHANGED <<log, committed>>

Restart(b) == /\ Becomes(b, "slave", term[b], DurableVote /\ voted[b]) /\ votes' = [votes EXCEPT ![b] = {}]
              /\ UNCHANGED <<log, epochs, committed>>

Write(m) == /\ role[m] = "master" /\ Len(log[m]) < MaxRecords
            /\ log' = [log EXCEPT ![m] = Append(@, term[m])]
            /\ UNCHANGED <<epochs, term, voted, role, votes, acks, committed>>

Join(s, m) == /\ role[m] = "master" /\ term[s] <= term[m] /\ epochs[s] # epochs[m]
              /\ Becomes(s, "slave", term[m], term[s] = term[m] /\ voted[s]) /\ votes' = [votes EXCEPT ![s] = {}]
              /\ log' = [log EXCEPT ![s] = Take(@, CommonEnd(epochs[s], @, epochs[m], log[m]))]
              /\ epochs' = [epochs EXCEPT ![s] = epochs[m]]
              /\ UNCHANGED committed

\* A slave that knows a later term neither copies nor reports.
Follows(s, m) == role[m] = "master" /\ term[s] = term[m] /\ epochs[s] = epochs[m]

Copy(s, m) == /\ Follows(s, m) /\ Len(log[s]) < Len(log[m])
              /\ log' = [log EXCEPT ![s] = Append(@, log[m][Len(@) + 1])]
              /\ UNCHANGED <<epochs, term, voted, role, votes, acks, committed>>

Report(s, m) == /\ Follows(s, m) /\ acks' = [acks EXCEPT ![m][s] = Len(log[s])]
                /\ UNCHANGED <<log, epochs, term, voted, role, votes, committed>>

Commit(m) == /\ role[m] = "master"
             /\ \E end \in Len(committed) + 1 .. Len(log[m]) :
                    /\ IsMajority({m} \cup {s \in Brokers : acks[m][s] >= end})
                    /\ OwnRecord => end > Start(epochs[m])
                    /\ committed' = Take(log[m], end)
             /\ UNCHANGED <<log, epochs, term, voted, role, votes, acks>>

Next == \E a \in Brokers : \/ Campaign(a) \/ Win(a) \/ Restart(a) \/ Write(a) \/ Commit(a)
                           \/ \E b \in Brokers \ {a} : Grant(a, b) \/ Join(a, b) \/ Copy(a, b) \/ Report(a, b)
Spec == Init /\ [][Next]_vars
Renamings == Permutations(Brokers)

OneMaster == \A a, b \in Brokers : role[a] = "master" /\ role[b] = "master" /\ term[a] = term[b] => a = b
LogsMatch == Matching(epochs, log)
\* The master of the newest term has every committed record, and so has each broker that could win the next election.
NoLoss == \A b \in Brokers :
              \/ IsPrefix(committed, log[b])
              \/ /\ ~IsMajority({v \in Brokers : AsGood(b, v)})
                 /\ ~(role[b] = "master" /\ \A other \in Brokers : term[other] <= term[b])
=============================================================================

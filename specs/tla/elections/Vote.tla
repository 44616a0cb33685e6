-------------------------------- MODULE Vote --------------------------------
(* A broker group that votes: Raft, with the term as the epoch and the log offset as the index (ref:ha#7, ref:ha-semantics#C6).          *)
(* A slave finds the point of truncation by the lists of epochs. A record is the number of the epoch in which it was written.            *)
(* Votes and reports may be counted late, and a master's records may arrive after it has lost its role.                                  *)
(* A record is durable when it is written. Nobody loses a disk. VoteTrace.tla checks runs of the shipped code against these actions.     *)
EXTENDS Epochs, TLC

CONSTANTS Brokers, MaxEpoch,
          MaxRecords,   \* of each log
          OwnRecord,    \* FALSE: a majority commits records of earlier epochs too (ref:ha#H30, figure 8 of the Raft paper)
          DurableVote   \* FALSE: a restart forgets the vote (ref:ha#H26)

VARIABLES log, epochs, term,
          voted,        \* broker -> whether it has voted in its term
          role,
          asked,        \* candidate -> the position of its log when it asked for votes
          votes,        \* candidate -> the brokers that voted for it
          acks,         \* master -> slave -> its last report
          led,          \* epoch -> its master, and the log and the epochs that this master has had in it
          committed     \* the longest sequence that any master has committed
vars == <<log, epochs, term, voted, role, asked, votes, acks, led, committed>>

NoAcks == [s \in Brokers |-> 0]
NoPosition == <<0, 0>>
IsMajority(S) == 2 * Cardinality(S) > Cardinality(Brokers)
Position(b) == <<LastEpoch(epochs[b], log[b]), Len(log[b])>>
AsGood(mine, theirs) == mine[1] > theirs[1] \/ (mine[1] = theirs[1] /\ mine[2] >= theirs[2])
\* The epoch that the broker has last opened or joined.
Newest(b) == Max({e[1] : e \in epochs[b]})

Init == /\ log = [b \in Brokers |-> <<>>] /\ epochs = [b \in Brokers |-> {}] /\ term = [b \in Brokers |-> 0]
        /\ voted = [b \in Brokers |-> FALSE] /\ role = [b \in Brokers |-> "slave"]
        /\ asked = [b \in Brokers |-> NoPosition] /\ votes = [b \in Brokers |-> {}]
        /\ acks = [b \in Brokers |-> NoAcks] /\ led = <<>> /\ committed = <<>>

Becomes(b, newRole, newTerm, hasVoted) ==
    /\ role' = [role EXCEPT ![b] = newRole] /\ term' = [term EXCEPT ![b] = newTerm] /\ voted' = [voted EXCEPT ![b] = hasVoted]
    /\ asked' = [asked EXCEPT ![b] = IF newRole = "candidate" THEN Position(b) ELSE NoPosition]
    /\ acks' = [acks EXCEPT ![b] = NoAcks]

Campaign(c) == /\ role[c] # "master" /\ term[c] < MaxEpoch
               /\ Becomes(c, "candidate", term[c] + 1, TRUE) /\ votes' = [votes EXCEPT ![c] = {c}]
               /\ UNCHANGED <<log, epochs, led, committed>>

Grant(v, c) == /\ role[c] = "candidate" /\ (term[v] < term[c] \/ (term[v] = term[c] /\ ~voted[v])) /\ AsGood(asked[c], Position(v))
               /\ Becomes(v, "slave", term[c], TRUE) /\ votes' = [votes EXCEPT ![c] = @ \cup {v}, ![v] = {}]
               /\ UNCHANGED <<log, epochs, led, committed>>

\* A vote that comes after its campaign has ended. Nobody counts it, but it binds the voter.
GrantLate(v, t) == /\ term[v] < t \/ (term[v] = t /\ ~voted[v])
                   /\ Becomes(v, "slave", t, TRUE) /\ votes' = [votes EXCEPT ![v] = {}]
                   /\ UNCHANGED <<log, epochs, led, committed>>

Win(c) == /\ role[c] = "candidate" /\ IsMajority(votes[c])
          /\ Becomes(c, "master", term[c], TRUE) /\ votes' = [votes EXCEPT ![c] = {}]
          /\ epochs' = [epochs EXCEPT ![c] = Opened(@, log[c], term[c])]
          /\ led' = (term[c] :> [master |-> c, log |-> log[c], epochs |-> epochs'[c]]) @@ led
          /\ UNCHANGED <<log, committed>>

\* Also a master that steps down.
Restart(b) == /\ Becomes(b, "slave", term[b], DurableVote /\ voted[b]) /\ votes' = [votes EXCEPT ![b] = {}]
              /\ UNCHANGED <<log, epochs, led, committed>>

\* The first record of an epoch may come late: the winner can vote in a later term while it saves its list of epochs.
Write(m, t) == /\ led[t].master = m /\ Newest(m) = t /\ Len(log[m]) < MaxRecords
               /\ role[m] = "master" \/ Len(log[m]) = Start(epochs[m])
               /\ log' = [log EXCEPT ![m] = Append(@, t)] /\ led' = [led EXCEPT ![t].log = log'[m]]
               /\ UNCHANGED <<epochs, term, voted, role, asked, votes, acks, committed>>

\* A truncation takes time. Meanwhile the slave can vote in a later term, or become a candidate with its former position.
Join(s, t) == /\ Newest(s) < t
              /\ log' = [log EXCEPT ![s] = Take(@, CommonEnd(epochs[s], @, led[t].epochs, led[t].log))]
              /\ epochs' = [epochs EXCEPT ![s] = led[t].epochs]
              /\ IF term[s] <= t
                 THEN Becomes(s, "slave", t, term[s] = t /\ voted[s]) /\ votes' = [votes EXCEPT ![s] = {}]
                 ELSE UNCHANGED <<term, voted, role, asked, votes, acks>>
              /\ UNCHANGED <<led, committed>>

\* A slave that knows a later term neither copies nor reports.
Follows(s, t) == term[s] = t /\ Newest(s) = t /\ led[t].master # s

Copy(s, t) == /\ Follows(s, t) /\ Len(log[s]) < Len(led[t].log)
              /\ log' = [log EXCEPT ![s] = Append(@, led[t].log[Len(@) + 1])]
              /\ UNCHANGED <<epochs, term, voted, role, asked, votes, acks, led, committed>>

Report(s, m) == /\ role[m] = "master" /\ Follows(s, term[m]) /\ acks' = [acks EXCEPT ![m][s] = Len(log[s])]
                /\ UNCHANGED <<log, epochs, term, voted, role, asked, votes, led, committed>>

Commit(m, end) == /\ role[m] = "master" /\ end <= Len(log[m])
                  /\ IsMajority({m} \cup {s \in Brokers : acks[m][s] >= end})
                  /\ OwnRecord => end > Start(epochs[m])
                  /\ committed' = Longer(committed, Take(log[m], end))
                  /\ UNCHANGED <<log, epochs, term, voted, role, asked, votes, acks, led>>

Next == \E a \in Brokers : \/ Campaign(a) \/ Win(a) \/ Restart(a)
                           \/ \E end \in 1 .. Len(log[a]) : Commit(a, end)
                           \/ \E t \in DOMAIN led : Write(a, t) \/ Join(a, t) \/ Copy(a, t)
                           \/ \E b \in Brokers \ {a} : Grant(a, b) \/ Report(a, b) \/ \E t \in 1 .. term[b] : GrantLate(a, t)
Spec == Init /\ [][Next]_vars
Renamings == Permutations(Brokers)

OneMaster == \A a, b \in Brokers : role[a] = "master" /\ role[b] = "master" /\ term[a] = term[b] => a = b
LogsMatch == Matching(epochs, log)
\* The master of the newest term has every committed record, and so has each broker that could win the next election.
NoLoss == \A b \in Brokers :
              \/ IsPrefix(committed, log[b])
              \/ /\ ~IsMajority({v \in Brokers : AsGood(Position(b), Position(v))})
                 /\ ~(role[b] = "master" /\ \A other \in Brokers : term[other] <= term[b])
=============================================================================

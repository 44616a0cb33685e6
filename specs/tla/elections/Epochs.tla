------------------------------- MODULE Epochs -------------------------------
(* What both elections share. A log is a sequence of records, and an offset counts records.                                              *)
(* A list of epochs is a set of pairs <<number, start>>. An epoch ends where the next one starts (ref:ha#4.3, #4.4).                     *)
EXTENDS Naturals, Sequences, FiniteSets

Max(S) == IF S = {} THEN 0 ELSE CHOOSE x \in S : \A y \in S : y <= x
Min(S) == CHOOSE x \in S : \A y \in S : x <= y
Take(log, end) == SubSeq(log, 1, end)
IsPrefix(p, log) == Len(p) <= Len(log) /\ Take(log, Len(p)) = p
Longer(p, q) == IF Len(q) > Len(p) THEN q ELSE p

\* The epochs that have a record in the log.
Trimmed(list, log) == {e \in list : e[2] < Len(log)}
LastEpoch(list, log) == Max({e[1] : e \in Trimmed(list, log)})
Opened(list, log, number) == Trimmed(list, log) \cup {<<number, Len(log)>>}
Start(list) == Max({e[2] : e \in list})

\* The newest epoch that both lists have decides how far two logs are equal.
EndOf(e, list, log) == Min({Len(log)} \cup {f[2] : f \in {g \in list : g[1] > e[1]}})
CommonEnd(list1, log1, list2, log2) ==
    LET both == list1 \cap list2
        e == CHOOSE f \in both : \A g \in both : g[1] <= f[1]
    IN IF both = {} THEN 0 ELSE Min({EndOf(e, list1, log1), EndOf(e, list2, log2)})

\* Truncation by the lists is right: two logs are equal up to their common end.
Matching(lists, logs) ==
    \A a, b \in DOMAIN logs :
        a = b \/ LET end == CommonEnd(lists[a], logs[a], lists[b], logs[b]) IN Take(logs[a], end) = Take(logs[b], end)
=============================================================================

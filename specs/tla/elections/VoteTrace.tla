------------------------------ MODULE VoteTrace ------------------------------
(* Replays runs of the shipped code as actions of Vote.tla, and prints each step that the model does not allow.                          *)
(* `trmq_lab.election_sim.tla_trace` writes the module VoteRuns. A step is <<action, broker, other broker, term, end>>.                   *)
EXTENDS Vote, VoteRuns

VARIABLES run, at

Takes(action, b, other, t, end) ==
    CASE action = "campaign" -> Campaign(b) /\ term'[b] = t
      [] action = "grant"    -> Grant(b, other) /\ term'[b] = t
      [] action = "late"     -> GrantLate(b, t)
      [] action = "win"      -> Win(b) /\ term[b] = t /\ Len(log[b]) = end
      [] action = "restart"  -> Restart(b)
      [] action = "write"    -> t \in DOMAIN led /\ Write(b, t) /\ Len(log'[b]) = end
      [] action = "join"     -> t \in DOMAIN led /\ Join(b, t) /\ Len(log'[b]) = end
      [] action = "stay"     -> Newest(b) = t /\ Len(log[b]) = end /\ UNCHANGED vars
      [] action = "copy"     -> t \in DOMAIN led /\ Copy(b, t) /\ Len(log'[b]) = end
      [] action = "report"   -> Report(b, other) /\ term[b] = t
      [] action = "commit"   -> Commit(b, end) /\ term[b] = t

TraceInit == Init /\ run \in DOMAIN Runs /\ at = 1
TraceNext == /\ at <= Len(Runs[run]) /\ at' = at + 1 /\ run' = run
             /\ LET step == Runs[run][at] IN Takes(step[1], step[2], step[3], step[4], step[5])

\* Always true, so that TLC goes on with the other runs.
PrintsRejections == at > Len(Runs[run]) \/ ENABLED TraceNext \/ PrintT(<<"rejected", run, at>>)
=============================================================================

"""Level 2 for a group that elects its master: the shipped decisions on an event queue, without Trio's scheduler.

    world       coroutines on the event queue     voting       drives `Election`, `Voter` and `VoteFile`
    store       a log and files in memory         talking      drives `ControllerSession` and `claim_id`
    group       the observer and the clients      controller   drives `Rules`, `Elector`, `Liveness` and `State`
    faults      their moments and their ends      broker       drives `Failover` through the rounds
    play        one run                           master       drives the `CommitRule`, `MasterSessions` and `PendingAcks`
    search      many runs                         slave        drives JOIN, the handshake and `EpochSession`
    retries     the window's events               window       drives `Duplicates` and `repeated`
    steps       what the voters have done         tla_trace    these steps as actions of `Vote.tla`

The clauses that judge a run are those of `trmq_lab.elections`, which runs the whole servers. A run with windows
also has those of the broker's window.
"""

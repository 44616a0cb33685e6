"""Timers: messages that are delivered at any time that their producer names.

    send ─▶ admission ─▶ queue 0 of rmq_sys_wheel_timer ─▶ pending ─▶ service ─┬─▶ the real topic
                                                                               ├─▶ queue 0 again, before the log file expires ("roll")
                                                                               └─▶ queue 1: progress

**The log is the only truth.** Queue 0 has Apache's records. Queue 1 is trmq's own: its last record says which timers are done (`progress`).
It follows the copies that it counts, in the same commit. So after a power loss, a truncation or a failover, a timer is pending exactly if
its copy is missing. Only a cut between the two delivers one batch again.

**There is no wheel on disk.** The queue's units hold the times (`log.timer_code`), and a new master reads them in the background. A pending
timer takes 8 bytes of memory (`heap`). `wheel` reads and writes Apache's files, for a store that changes hands.

Source: ref:features#2, ref:store#11. Upholds P-TMR-1 to P-TMR-6.
"""

"""The simulated cluster and its faults. All servers run the shipped code.

    async with running(plan_of("vote", seed, groups=2)) as bed:
        await bed.whole(20)
        faults = Faults(bed, Clients(bed.first))
        await faults.strike("isolate", bed.masters()[0], 2.5)

`nodes` starts, stops and hinders servers, also for scripted tests. `supervisor` starts them again, and `cluster` lays them out as a `plan`
says. `servers` is the view of one broker group. `table` names the faults, and `faults` strikes them: as told, or at random.
`damage` strikes files with one of the `harms`, and `mending` waits for their repair.
An `observer` can tap the connections and the disks of manual groups.
"""

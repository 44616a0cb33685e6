"""A feature's story under random faults: `python -m trmq_lab.features NAME --seeds 150`.

A seed decides the deployment and the faults (`plan`). Four seeds in a row cover a single master, a master with a synchronous slave that an
operator promotes, a group that votes, and a group under a controller. Four seeds of sixteen have two broker groups.
No fault may lose a message that was answered SEND_OK.
Reads of a disk also fail for some seconds in one run of five. `--fault unreadable` gives that to every run.

A feature is the module `NAME.py` of this package, with one `play.Feature` in it:

    async def story(run: Run) -> None:
        await run.create_topic("Orders")
        client = await run.connect()
        run.nursery.start_soon(produce, run, client)   # calls `run.note(event)`, while `run.striking`
        await run.strike()                             # returns when all faults are healed
        ...                                            # wait for the last messages

    FEATURE = Feature(story, page=trmq_specs.NAME)

The clauses of the page judge every run. Its events are subclasses of `FeatureEvent`, and `trmq_specs.FEATURE_PAGES` lists it. Its seeded
bugs are in `tests/chaos/features/NAME_bugs.py`. `tests/chaos/features/test_clauses.py` finds the feature and the bugs by itself.

Each story is also a workload of `trmq_lab.mixed`, where several share a cluster. So it uses names of its own, and all of `run.groups`.
Each simulated second costs CPU: its producers wait with `run.pace`, and it ends as soon as its clauses allow.

`--seeds 1 --first N --show` prints the events and the servers' log of one run. Exit code 1: a clause was violated or had no witness, or a
server failed.
"""

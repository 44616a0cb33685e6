"""The controller: gives brokers their ids, keeps each group's SyncStateSet, and elects its master.

`state.py` is what Raft replicates, `liveness.py` what each controller knows from heartbeats, and `decide.py` the rules. They are plain
code. `service.py` runs them.
"""

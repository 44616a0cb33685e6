"""Raft. `election.py` chooses a leader for any log, and `core.py` adds a log of entries. Both are plain classes.
The parts of an election are in `ballot.py`, `survey.py`, `timing.py`, `transfer.py` and `followers.py`.

The shell: `group.py` reads a peer list, and `peers.py` carries messages. `vote_file.py` keeps the state of an `Election`, and `journal.py`
that of a `Raft`. `node.py` runs a `Raft`.
"""

"""Raft. `election.py` chooses a leader for any log, and `core.py` adds a log of entries. Both are plain classes.

The shell: `group.py` reads a peer list, `peers.py` carries messages, and `vote_file.py` keeps the term and the vote.
"""

"""The way of a message into the log: put hooks, the group commit, and the wait for its acknowledgement."""

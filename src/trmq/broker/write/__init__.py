"""The way of a message into the log: detours, the group commit, and the wait for its acknowledgement."""

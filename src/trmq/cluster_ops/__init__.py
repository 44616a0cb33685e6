"""The operations on a cluster, for the commands and the console. They parse no arguments, and print nothing.

They reach the servers through a `Client` and its `Internals`. Each folder is a room, with its own rule about what it may import. This file
imports none of them, so that a command loads only what it uses.
"""

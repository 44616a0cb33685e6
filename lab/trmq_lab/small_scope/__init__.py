"""L1 for the modes that elect: every order of steps of a few brokers, with the shipped decisions.

`vote`, `sites`, `controller` and `retries` describe the steps, `logs` what they do to a log, and `search` visits the states. A step reads
another broker's present state, but may come at any later time or never. That stands for late and lost messages, pauses and partitions.
"""

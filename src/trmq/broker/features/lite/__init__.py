"""Lite topics: very many small ordered streams inside one *parent topic*, for example one for each session.

    index         finds a lite topic's messages, and a group's position in it, through the key index
    subscribers   which clients want which lite topics, and which of these may have messages for them
    service       `LiteTopics`: the state of a master, and its tasks
    finished      which messages of a parent topic retention may delete
    search        one pop's look through the lite topics of a subscriber

A lite topic has no file and no entry in a table. Its messages carry their offsets, and a group's positions are records too. So the log and
the key index are the whole durable state. Restarts, truncation and failover need no code here. As in Apache's broker, subscriptions and
invisible times exist only in the master's memory.

Source: ref:features#lite.
"""

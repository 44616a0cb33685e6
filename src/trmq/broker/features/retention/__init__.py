"""Retention: which messages a broker must keep, and how it frees the rest of its log.

**A message is owed to each consumer group that subscribes to its topic.** Neither age nor a full disk deletes it before that group has
finished it, unless the topic has its own retention time. The same holds for retries, delayed messages and dead letters.

    subscribers   which groups a topic's messages are owed to, and where a topic's first group starts
    elsewhere     asks the other broker groups for their subscribers
    terms         for whom and for how long a topic keeps its messages; plain code
    debts         finds what is owed in each queue, and where it lies in the log
    carrying      decides whether the owed messages of the oldest files are few enough to be carried forward (`log.carried`)
    carrier       the feature that appends their copies, and that reads the directories of all carried messages
    void          the messages that are owed by their offsets, but that nobody will get
    owed          `OwedMessages`: lets a log file go, and measures the holders
    holders       names who keeps the log, before the disk is full; plain code
    expiry, ages  hide the messages that are older than their topic's own time
    policy        `BrokerRetention`: the broker's answers to the cleaner, which joins all these

Timers, open transactions and compaction topics have their own records, and copy these forward themselves (`Feature.kept_from`).

Upholds P-OWED-1, P-OWED-2, and P-KEEP-1 to P-KEEP-5.
"""

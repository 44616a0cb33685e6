"""The parts of a broker, in three objects by their lifetime. This is the one room that makes the parts and connects them.

    BrokerProcess   from the start to the stop        the configuration, the tables, the clients, the statistics
    OpenStore       until the store is closed         the log, group commit, the features, retention, the state of elections
    Round           while the broker has one role     replication, pending answers, queue locks, the handlers

Each object is complete after its constructor, and refers only to those that outlive it. A function takes the longest-lived one that
suffices, under the name `broker`, `opened` or `round_`. A part that outlives what it uses reaches that through a `Latest`.
"""

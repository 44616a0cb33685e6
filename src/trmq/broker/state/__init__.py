"""The parts of a broker, in three objects by their lifetime. This is the one room that makes the parts and connects them.

    BrokerProcess   from the start to the stop        the configuration, the tables, the clients, the statistics
    OpenStore       until the store is closed         the log, group commit, the features, retention, the state of elections
    Round           while the broker has one role     replication, pending answers, queue locks, the handlers

Each object has all its attributes after its constructor. A function takes the longest-lived one that suffices, under the name `broker`,
`opened` or `round_`. A part that outlives what it uses reaches that through a `Latest`. There are two exceptions:

* A new `Round` gets its handlers, its links and a master's `changes` from its role, before a port serves it.
* A new store or round registers itself at the process: its clock and flush (`store_opened`), `latest_changes`, and the tables' `on_made`.
"""

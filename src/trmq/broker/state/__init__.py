"""The parts of a broker, in three objects by their lifetime. This is the one room that makes the parts and connects them.

    BrokerProcess   from the start to the stop        the configuration, the tables, the clients, the statistics
    OpenStore       until the store is closed         the log, group commit, the features, retention, the state of elections
    Round           while the broker has one role     replication, pending answers, queue locks, the handlers

Each class begins with the list of its members. A member is valid from the end of the constructor for the object's whole lifetime, unless
its type names a shorter span (`validity`). In `Final[X | None]`, None means "not configured", and never "not yet".

A function takes the longest-lived object that suffices, under the name `broker`, `opened` or `round_`. A part that outlives what it uses
reaches that through a `Latest`.

A new store or round registers itself at the process: its clock and flush (`store_opened`), `latest_changes`, and the tables' `on_made`.
"""

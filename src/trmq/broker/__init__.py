"""The broker: stores messages from producers, serves them to consumers, and keeps topics, groups and offsets.

`service.Broker` opens the store, and `round` runs the tasks of the current role. `state` builds and connects the parts.
Each room imports only those after it: `membership`, `serving`, `state`, `features`, `services`, `tables`, `base`.
"""

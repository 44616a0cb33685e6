"""The broker: stores messages from producers, serves them to consumers, and keeps topics, groups and offsets.

`requests` maps each request code to a function in `handlers`. Handlers use the tables and services of `state.BrokerState`. `service.Broker`
opens the store, and `round` runs the tasks of the current role.
"""

"""Steps on the `BrokerState` that handlers and roles share."""

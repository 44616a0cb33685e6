"""The connections, routes and heartbeats that all parts of one client share."""

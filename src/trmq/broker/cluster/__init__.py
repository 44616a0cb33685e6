"""What a broker knows of other servers: registration, routes, replication and the mandate of an election."""

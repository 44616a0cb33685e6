"""What a broker knows of other servers: registration, routes, replication and the assignment of an election."""

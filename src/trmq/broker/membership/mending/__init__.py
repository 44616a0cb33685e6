"""A broker mends its damaged log from the copies of the other members of its group."""

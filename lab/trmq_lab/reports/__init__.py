"""Tools that measure the simulators and write the tables of faults."""

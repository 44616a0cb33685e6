"""Tools that measure the simulators and write `lab/recorded` and `docs/fault-counts.md`."""

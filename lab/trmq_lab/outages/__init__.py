"""Power cuts at random moments in a busy cluster: `python -m trmq_lab.outages --cuts 200`.

A seed gives a busy scenario (`plan`), which `cluster_sim` plays and `judging` judges. The power fails several times: at the master, the
slave, both, or also at all consumers. Half of the cuts come just after a table has become durable, while the log is not.
A violation is printed with its scenario. Save that as a file, and shorten it with `trmq sim --scenario FILE --shrink`.

Exit code 1: a promised message did not arrive, or a server failed. Exit code 3: a long search missed one of `coverage_goals.OUTAGES`.
"""

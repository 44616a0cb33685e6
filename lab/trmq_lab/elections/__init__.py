"""Random faults in a broker group that elects its master: `python -m trmq_lab.elections --seeds 200`.

A seed decides the deployment and the faults (`plan`). Brokers, a name server and a controller run the shipped code on simulated
hosts (`testbed`). Clients send to every broker and read from every broker, whatever its role (`group_clients`). Faults follow each other
quickly, and many wait for an election, a truncation or a recovery. At the end all faults are healed (`story`).
Some runs have consumers that behave as Java's do. With `--proxy`, the applications reach the group through the
proxy, and one more of them sends as Java does.

`trmq_lab.features` plays the story, and the clauses of `trmq_specs.elections` judge every run.
`--seeds 1 --first N --show` prints the events and the servers' log of one run.
Exit code 1: a clause was violated, or a server failed. Exit code 3: a long search missed one of its coverage goals.
"""

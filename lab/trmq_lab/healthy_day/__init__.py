"""A day without a fault: `python -m trmq_lab.healthy_day --seeds 200`.

A seed decides the deployment, some consumers of one queue (`consumers`), and what they and an operator do (`story`): seeks, commits,
resets, clean restarts and hand-overs. A tap notes the consumers' pulls and commits (`tap`).

`trmq_lab.features` plays the story, and the clauses of `trmq_specs.healthy_day` judge every run.
`--seeds 1 --first N --show` prints the events and the servers' log of one run.
Exit code 1: a clause was violated or had no witness, or a server failed.
"""

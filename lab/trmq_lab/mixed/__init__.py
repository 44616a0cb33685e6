"""Several workloads and several kinds of fault in one cluster: `python -m trmq_lab.mixed --minutes 10`.

A workload is a story of `trmq_lab.features`, and the faults are those of `trmq_lab.testbed.table`. An *example* is a `Setup` and some
`Step`s (`example`). Hypothesis draws them in `tests/property`, and a seed draws them here (`search`). Both play them with `play.Mix`.
"""

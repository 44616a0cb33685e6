"""Finds and mends damage in the small files of a store: the tables, and the files of the broker's membership in its group.

At a start, `at_start` mends them before the store is opened, with tables from other brokers (`table_fetch`). `roles.mended_tables` adds
the changes that such a table lacks. `own_progress` stands in for progress from a longer log. While the broker runs, its memory is right,
and `running` writes a damaged file again.
"""

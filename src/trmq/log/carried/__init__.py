"""Carried messages: those that are still owed when retention deletes their log file.

All topics share one log, so one old dead letter would keep every later file. The master therefore *carries* such messages forward. It
appends *chunks*, which hold their records byte for byte, and *directories*, which say where these lie. A carried message keeps its queue
offset, its log offset and its id. So no consumer sees a difference, and none gets it twice.

    directory   the format of a directory
    queue       the carried messages of one queue, which a `QueueIndex` shows before its own units
    table       all of them, by queue, by log offset and by key

The log is the only truth: the table is in memory, and a start reads the directories again. `broker.features.retention.carrier` does that,
and writes both kinds of records.
"""

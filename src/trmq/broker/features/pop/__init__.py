"""Pop consumption: the broker lends messages to consumers, and delivers a message again unless it is acknowledged in time.

    progress      what one group has been given of one queue; plain code
    journal       the changes of all `Progress`, as records of the log
    journal_writer   when those records are written
    states        the `Progress` of all groups, in line with the consumer offsets
    snapshots, dead_letters   two tasks of a master
    service, loading   `Pops`: when a broker serves pops; it connects the other parts
    decisions     what a master remembers of a pop that is repeated; plain code
    search        one request's look through the queues of a topic
    retries       where a group's retries are, and its policy; plain code
    resends, stranded   copies into the retry topic that a group's members read
    revival       messages that were popped from Apache's broker before a takeover
    apache_database, rocksdb   the same, if that broker kept them in its database
    modes         the table that says which groups pop

A message comes again from its own queue. Apache copies it to a retry topic. So here it keeps its priority, and a group's consumer offset is
its lowest unacknowledged message. That offset alone is enough to lose nothing, also for a pull consumer or for Apache's broker.

Source: ref:features#3.
"""

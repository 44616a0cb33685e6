"""Transactions: a half message waits in a system topic until its producer commits it or rolls it back.

The log has Apache's two queues, so either broker continues on the other's store. A half message is *open* until a record of the op
queue names its queue offset. The group CID_RMQ_SYS_TRANS has an offset in both queues; everything before them has ended.

    commit     the message, into its own topic             then the op record, in the same write
    rollback                                               the op record
    check      a copy with one more check, as a new half   then the op record; the producer is asked
    roll       a copy, as a new half                       then the op record
    discard    a copy into TRANS_CHECK_MAX_TIME_TOPIC      then the op record

A crash or a failover can keep the first record and lose the op record. So a new master looks for the first record of each half message that
seems open (`recovery`). A transaction ends once: a repeated END_TRANSACTION stores nothing.

`half` has the records, `ledger` the states, and `agenda` the times. `service` appends, and `checker` asks and rolls.

Source: ref:features#1; `TransactionalMessageServiceImpl`, `EndTransactionProcessor`. Upholds P-TXN-1 to P-TXN-7.
"""

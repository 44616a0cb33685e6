"""Read this first: what SEND_OK of a SYNC_MASTER promises, and how a state machine checks that.

`sync_master.py` has the machine: two tables of promises, and the steps of a producer, of the faults and of an operator. The steps drive the
shipped name server, brokers and clients on simulated hosts. The first test chooses them by hand. In the second, Hypothesis chooses.
"""

from __future__ import annotations

from property.sync_master import SyncMaster
from trmq_specs import CLUSTER
from trmq_specs.clause import checks


def test_acknowledged_messages_outlive_the_masters_disk(report):
    state = SyncMaster()
    state.start(seed=0, quorum="a pair", flush="ASYNC_FLUSH", window=False, consumer=True)
    state.send(count=2)
    state.lose_a_disk(node="a0", during_a_send=True)
    state.check_clauses()  # the table ALWAYS: no ack came before the slave's write
    state.promote()
    state.teardown()  # heals the cluster, and checks the table IN_THE_END: the consumer has got each acknowledged message
    report("No acknowledged message is lost (P-LOSS-1). A master has lost its disk during a send, and the consumer has got them all.")


@checks(*CLUSTER)
def test_a_sync_master_keeps_its_promises(check_machine):
    check_machine(SyncMaster)

"""mqadmin's commands about brokers. They print what Apache's tool prints. `mqadmin.COMMANDS` has their options."""

from __future__ import annotations

from trmq.client import Client
from trmq.client.internals import Internals
from trmq.errors import TrmqError

from .admin_text import row
from .options import Options, warn

CLUSTER_ROW = "%-22s  %-22s  %-4s  %-22s %-16s  %16s  %30s  %-22s  %11s  %-12s  %-8s  %10s"
CLUSTER_TITLES = "#BID #Addr #Version #InTPS(LOAD) #OutTPS(LOAD) #Timer(Progress) #PCWait(ms) #Hour #SPACE #ACTIVATED"


async def masters(mq: Client, options: Options) -> list[str]:
    """Return the addresses that a command changes: the broker of -b, or the running masters of the cluster of -c.

    trmq's own commands would also need the broker groups that are down. But a broker without a brokerName leaves such a group behind with
    each new container.
    """
    if "brokerAddr" in options:
        return [options["brokerAddr"]]
    found = [one.address for one in await mq.admin.cluster() if (one.cluster, one.broker_id) == (options["clusterName"], 0)]
    if not found:  # Apache's tool goes on too
        row("[error] Make sure the specified clusterName exists: the name server lists no master of %s.", options["clusterName"])
    return found


async def cluster_list(mq: Client, options: Options) -> None:
    """`clusterList`: print a row for each registered broker, or for those of the cluster of -c."""
    found = await mq.admin.cluster()
    row(CLUSTER_ROW, "#Cluster Name", "#Broker Name", *CLUSTER_TITLES.split())
    for broker in (one for one in found if options.get("clusterName") in (None, "", one.cluster)):
        try:
            runtime = await mq.admin.broker_runtime(broker.address)
        except TrmqError as error:
            # The broker may announce an address that only works outside the container. It still gets a row.
            warn(str(error))
            runtime = {}
        figures = _figures(runtime, Internals(mq.admin).wall_ms())
        row(CLUSTER_ROW, broker.cluster, broker.broker_name, broker.broker_id, broker.address, *figures)


def _figures(runtime: dict[str, str], now_ms: int) -> list[str]:
    """Format a broker's runtime information as the columns from #Version on. A missing number counts as 0."""

    def number(name: str, default: float = 0) -> float:
        """The first number of this value. A rate has several, with spaces between them."""
        return float(runtime.get(name, "").partition(" ")[0] or default)

    def load(kind: str) -> str:
        return f"{runtime.get(kind + 'ThreadPoolQueueSize', '')},{runtime.get(kind + 'ThreadPoolQueueHeadWaitTimeMills', '')}ms"

    timers = f"{number('timerCongestNum') / 10_000:.1f}w, {number('timerEnqueueTps'):.1f}, {number('timerDequeueTps'):.1f}"
    return [
        runtime.get("brokerVersionDesc", ""),
        f"{number('putTps'):9.2f}({load('send')})",
        f"{number('getTransferredTps'):9.2f}({load('pull')}|{load('ack')})",
        f"{number('timerReadBehind'):.0f}-{number('timerOffsetBehind'):.0f}({timers})",
        runtime.get("pageCacheLockTimeMills", ""),
        f"{(now_ms - number('earliestMessageTimeStamp', now_ms)) / 3_600_000:.2f}",
        f"{number('commitLogDiskRatio'):.4f}",
        runtime.get("brokerActive", "false"),
    ]


async def _titled(mq: Client, options: Options) -> dict[str, str]:
    """Map the address of each broker that a command reads to its heading: the broker of -b, or the masters and slaves of -c."""
    if "brokerAddr" in options:
        return {options["brokerAddr"]: options["brokerAddr"]}
    master_of = {master.broker_name: master.address for master in await mq.admin.masters(options["clusterName"])}
    return {
        one.address: (f"My Master: {master_of.get(one.broker_name, 'NO_MASTER')}=====Slave: " if one.broker_id else "Master: ")
        + one.address
        for one in await mq.admin.cluster()
        if one.cluster == options["clusterName"]
    }


async def status(mq: Client, options: Options) -> None:
    """`brokerStatus`: print the runtime information of the brokers, one key in each line."""
    for address in await _titled(mq, options):
        for name, value in (await mq.admin.broker_runtime(address)).items():
            row("%s%-32s: %s", "" if "brokerAddr" in options else f"{address:24} ", name, value)


async def get_config(mq: Client, options: Options) -> None:
    """`getBrokerConfig`: print the configuration of the brokers."""
    for address, title in (await _titled(mq, options)).items():
        row("============%s============", title)
        for key, value in (await mq.admin.broker_config(address)).items():
            row("%-50s=  %s", key, value)
        print()


async def update_config(mq: Client, options: Options) -> None:
    """`updateBrokerConfig`: set one key in the broker of -b, or in the masters of -c."""
    for address in await masters(mq, options):
        await mq.admin.update_broker_config(address, {options["key"]: options["value"]})
        row("update broker config success, %s", address)

"""The protections of `trmq cluster init` on whole machines: `python -m interop.protected_machines STORY`."""

from __future__ import annotations

import random
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPSConnection
from itertools import cycle, islice, product
from pathlib import Path

from process.server import CLEAN_ENV
from support.releases import COMMITS, LAST_RELEASE, source_of
from support.waiting import now_ms, wait_until
from trmq.wire.codes import RequestCode, ResponseCode

from .applications import program
from .each_request import FIELDS, NAME_SERVER, PROXY_NAMES, WITHOUT_TLS, Peer, each_request, harmful_request
from .logins import INSTALL
from .lost_machine import LOOK_S, PATIENCE_S, QUEUES, Shop
from .lost_machine_judge import Seen, seen_by
from .machine_pages import LATER, blocks, later, refused
from .whole_machines import READY, Machine, WholeMachines, play

TOKEN_LINE = "authorization: {credentials_file: metrics-token}"
ATTACKS = (
    RequestCode.WIPE_WRITE_PERM_OF_BROKER,
    RequestCode.REGISTER_BROKER,
    RequestCode.UNREGISTER_BROKER,
    RequestCode.DELETE_TOPIC_IN_NAMESRV,
    RequestCode.UPDATE_NAMESRV_CONFIG,
)
ATTACK_EVERY_S = 0.2
ROUNDS = 20


def open_shop(cluster: WholeMachines, stack: ExitStack, client: str, way: str, prefix: Sequence[str] = (), label: str = "") -> Shop:
    later(cluster, f"for kind in plain ordered; do trmq topic create {client}-{way}{label}-$kind --queues {QUEUES}; done")
    shop = stack.enter_context(closing(Shop(cluster, client, way, has_tls=True, prefix=prefix, label=label)))
    wait_until_working([shop])
    return shop


def wait_until_working(shops: Sequence[Shop]) -> None:
    since = now_ms()
    for shop in shops:
        wait_until(lambda shop=shop: shop.works(since), f"{shop.name} sends and consumes", PATIENCE_S, LOOK_S)


def seen_since(shops: Sequence[Shop], since: int) -> dict[str, Seen]:
    """What each sender has seen, as soon as each of its acknowledged messages has been delivered."""
    wait_until_working(shops)
    until = now_ms()

    def without_loss() -> dict[str, Seen]:
        seen = {f"{shop.name} {way}": seen_by(shop.read(), way, since, until) for shop in shops for way in shop.ways}
        assert not any(one.lost for one in seen.values()), seen
        return seen

    seen = wait_until(without_loss, "each acknowledged message is delivered", PATIENCE_S, LOOK_S, despite=(AssertionError,))
    for sender, one in seen.items():
        print(f"{sender}: {one.sent} sends, {one.failed} failed, none lost, {one.repeated} delivered again", flush=True)
    return seen


def takes_a_strangers_change(cluster: WholeMachines) -> list[bool]:
    stranger = Peer(cluster, None)
    answers = [stranger.ask(machine.name, NAME_SERVER, RequestCode.PUT_KV_CONFIG, FIELDS) for machine in cluster]
    return [answer.code == ResponseCode.SUCCESS for answer in answers]


def install_old_release(cluster: WholeMachines, *options: str, commit: str = LAST_RELEASE) -> Path:
    """That release writes the files with these `options`, and runs on the machines. Returns its source."""
    old = source_of(commit, cluster.home)
    init = [sys.executable, "-m", "trmq", "cluster", "init", *(machine.name for machine in cluster), *options]
    subprocess.run(init, cwd=cluster.home, env=CLEAN_ENV | {"PYTHONPATH": str(old)}, check=True, stdout=subprocess.DEVNULL)
    for machine in cluster:
        machine.source = old
        cluster.give_folder(machine)
        machine.start()
    for machine in cluster:
        machine.server.line(READY)
    cluster.wait_until_healthy()
    return old


def scrapes(cluster: WholeMachines, token: str = "", scheme: str = "http") -> set[int]:
    """The statuses with which the brokers and proxies of all machines answer a scrape."""
    tls = ssl.create_default_context(cafile=cluster.folder / "operator/ca.pem")
    statuses = set()
    for machine, port in product(cluster, WITHOUT_TLS):
        connection = HTTPSConnection(machine.name, port, context=tls) if scheme == "https" else HTTPConnection(machine.name, port)
        with closing(connection):
            connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {token}"} if token else {})
            statuses.add(connection.getresponse().status)
    return statuses


def upgrade(cluster: WholeMachines) -> None:
    """One roll upgrades a cluster of the last release. The applications' proxy and one Python program stay on that release."""
    old = install_old_release(cluster)
    cluster.start_proxy(source=old)
    with ExitStack() as stack:
        ways = ("java", "beside"), ("java", "names"), ("go", "beside"), ("python", "beside")
        shops = [open_shop(cluster, stack, *shop) for shop in ways]
        shops.append(open_shop(cluster, stack, "python", "names", prefix=["env", f"PYTHONPATH={old}"]))
        began = now_ms()
        assert TOKEN_LINE in cluster.type("trmq cluster roll --dry-run")
        token = (cluster.folder / "operator/metrics-token").read_text().strip()
        assert scrapes(cluster) == scrapes(cluster, token) == {200}, "Prometheus can get the token before the upgrade"
        announcement, _, _ = later(cluster, *blocks("tasks/upgrade.md", "Upgrade the machines")).partition(": restarting")
        assert [machine.source for machine in cluster] == [None] * 3
        assert TOKEN_LINE in announcement
        assert scrapes(cluster, token) == scrapes(cluster, token, "https") == {200}
        assert scrapes(cluster) == {401}
        assert TOKEN_LINE not in cluster.type("trmq cluster roll")
        assert takes_a_strangers_change(cluster) == [False] * 3
        assert "advice" not in later(cluster, "trmq ha status --strict")
        assert "java-names-plain" in cluster.type(f"PYTHONPATH={old} trmq topic list -c {cluster.applications_file}")
        slave = next(machine.name for machine in cluster if machine.name != cluster.master_of("a"))
        cluster.replace(slave)
        later(cluster, *blocks(LATER, "Replace a machine"))
        assert not any(one.failed for one in seen_since(shops, began).values())
        force_a_switch(cluster)
        seen_since(shops, began)


def upgrade_without_users(cluster: WholeMachines) -> None:
    """The last release's files say nothing about users. A first roll fails after it has installed this release, and leaves none down."""
    install_old_release(cluster, "--no-users")
    with ExitStack() as stack:
        shops = [open_shop(cluster, stack, client, "names") for client in ("java", "python")]
        began = now_ms()
        assert "authenticationEnabled=false" in refused(cluster, f"trmq cluster roll --run '{INSTALL}; false'")
        assert [machine.source for machine in cluster].count(None) == 1
        cluster.wait_until_healthy()
        assert TOKEN_LINE not in later(cluster, *blocks("tasks/upgrade.md", "Upgrade the machines"))
        assert [machine.source for machine in cluster] == [None] * 3
        assert scrapes(cluster) == {200}
        assert not any(one.failed for one in seen_since(shops, began).values())


def upgrade_from_0_4(cluster: WholeMachines) -> None:
    """Release 0.4 has name servers that check nobody, and its files do not ask for that. One roll switches it on."""
    install_old_release(cluster, commit=COMMITS["0.4.0"])
    with ExitStack() as stack:
        shops = [open_shop(cluster, stack, client, "names") for client in ("java", "python")]
        began = now_ms()
        later(cluster, *blocks("tasks/upgrade.md", "Upgrade the machines"))
        assert takes_a_strangers_change(cluster) == [False] * 3
        assert not any(one.failed for one in seen_since(shops, began).values())


def force_a_switch(cluster: WholeMachines) -> None:
    """As docs/tasks/lost-voters.md says. The survivor is the master, which has each acknowledged message."""
    survivor = cluster.master_of("a")
    for name in [machine.name for machine in cluster if machine.name != survivor]:
        cluster.replace(name)
    force, roll = blocks("tasks/lost-voters.md", "One surviving machine")
    cluster.type(f"{force.strip().replace('mq1', survivor)} --yes")
    cluster.type(f"echo alone | trmq produce orders -c {cluster.applications_file}")
    cluster.type(roll)
    cluster.wait_until_healthy()


@contextmanager
def under_attack(cluster: WholeMachines) -> Iterator[None]:
    """A stranger keeps asking each name server and each proxy for changes."""

    def attack() -> None:
        for code in cycle(ATTACKS):
            for name in "mq1", "mq2", "mq3":
                if ended.wait(ATTACK_EVERY_S):
                    return
                with suppress(OSError):  # that machine is down
                    answer = stranger.ask(name, rng.choice((NAME_SERVER, PROXY_NAMES)), code, *harmful_request(code))
                    codes.extend([answer.code] if answer else [])

    stranger, rng, ended, codes = Peer(cluster, None, timeout_s=2), random.Random(0), threading.Event(), []
    thread = threading.Thread(target=attack)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
    assert ResponseCode.NO_PERMISSION in codes
    assert ResponseCode.SUCCESS not in codes
    print(f"none of the stranger's {len(codes)} requests was served")


def strike(cluster: WholeMachines, fault: str, victim: Machine, shops: Sequence[Shop]) -> None:
    """The fault lasts until the applications work again."""
    if fault == "power-off of all":
        for machine in cluster:
            machine.power_off()
        for machine in cluster:
            machine.start()
    elif fault in ("pause", "cut"):
        with victim.paused() if fault == "pause" else victim.cut_off():
            wait_until_working(shops)
    else:
        {"kill": victim.kill, "power-off": victim.power_off, "stop": victim.stop, "replace": victim.power_off}[fault]()
        wait_until_working(shops)
        if fault == "replace":
            victim = cluster.replace(victim.name)
            cluster.give_folder(victim)
        victim.start()


def faults(cluster: WholeMachines) -> None:
    """Each fault strikes the machine of the master. No acknowledged message may be lost."""
    cluster.set_up()
    cluster.start_proxy()
    plan = cycle(("kill", "power-off", "pause", "cut", "replace", "stop", "power-off of all"))
    with ExitStack() as stack:
        ways = ("java", "beside"), ("go", "beside"), ("grpc", "beside"), ("python", "names")
        shops = [open_shop(cluster, stack, *shop) for shop in ways]
        stack.enter_context(under_attack(cluster))
        began = now_ms()
        for number, fault in enumerate(islice(plan, ROUNDS), 1):
            victim, struck = cluster[cluster.master_of("a")], now_ms()
            print(f"{number}. {fault}: {victim.name}", flush=True)
            strike(cluster, fault, victim, shops)
            cluster.wait_until_healthy()
            seen_since(shops, struck)
        print("All rounds:")
        seen_since(shops, began)
    for log in Path(cluster.home).glob("*/logs/trmq/*"):
        assert "Traceback" not in log.read_text(errors="replace"), log


STORIES = each_request, upgrade, upgrade_without_users, upgrade_from_0_4, faults

if __name__ == "__main__":
    for client in {"each_request": [], "upgrade": ["java", "go"], "faults": ["java", "go", "grpc"]}.get(sys.argv[1], ["java"]):
        program(client)  # it needs the machine's network
    play(STORIES)

"""Java's remoting and gRPC consumers provoke each cause of a lag. `trmq group show` and the console must name it."""

import json
import subprocess
from contextlib import ExitStack

import pytest

import trmq.sync
from host.console.rig import chromium, console_of
from interop import jvm
from interop.grpc_clients.servers import serving
from process.rig.cluster import Cluster
from process.server import trmq as command
from support.programs import need
from support.waiting import wait_until

pytestmark = pytest.mark.slow

PATIENCE_S = 300
CAUSES = {
    "mixed": "different_subscriptions",
    "grpc-mixed": "different_subscriptions",
    "crowd": "more_members_than_queues",
    "failing": "retry_storm",
    "grpc-failing": "retry_storm",
    "absent": "no_member",
    "off": "refused",
    "grpc-off": "refused",
    "orphan": "queue_without_owner",
    "hanging": "member_stuck",
    "grpc-hanging": "member_stuck",
    "slow": "too_slow",
    "grpc-slow": "too_slow",
    "locked": "dead_lock_holder",
}
"""By group, those first that show at once."""
HEALTHY = ("healthy", "grpc-healthy")
REMOTING = ("healthy", "mixed:paid", "mixed:created", "crowd", "crowd", "failing", "off", "orphan", "hanging", "slow")
GRPC = ("grpc-healthy", "grpc-mixed:paid", "grpc-mixed:created", "grpc-failing", "grpc-off", "grpc-hanging", "grpc-slow")


def start(stack, *line):
    process = stack.enter_context(subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
    stack.callback(process.kill)
    assert "ready\n" in process.stdout
    return process


def start_remoting(stack, cluster, *members):
    return start(stack, *jvm.driver("Troubles", cluster.folder, "-Xmx512m"), cluster.name_server, *members)


def create(mq, groups):
    for name in groups:
        mq.admin.create_topic(name, queues=2 if name in ("orphan", "mixed") else 1)
        mq.admin.create_group(name, retry_delays=[10] if name.endswith("failing") else None, retryMaxTimes=1000)


def fill(mq, topic, count):
    with mq.producer(timeout=30) as producer:
        for number in range(count):
            producer.send(topic, b"%d" % number)


def why(cluster, group):
    done = command("group", "show", group, "--why", "-o", "json", "-n", cluster.name_server)
    assert done.code == 0, done.err
    return json.loads(done.out)


def causes_by_group(cluster):
    rows = json.loads(command("group", "list", "-o", "json", "-n", cluster.name_server).out)
    return {row["group"]: [finding["cause"] for finding in row["findings"]] for row in rows}


def test_each_cause_is_named_by_the_command_and_in_a_browser(tmp_path):
    browser_path, cluster = need("chromium"), Cluster("trmq", tmp_path)
    with ExitStack() as stack:
        endpoint = stack.enter_context(serving(cluster, proxy=False))
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        create(mq, [*CAUSES, *HEALTHY])
        doomed = start_remoting(stack, cluster, "absent")
        lock_holder = start_remoting(stack, cluster, "locked")
        start_remoting(stack, cluster, *REMOTING)
        start(stack, *jvm.grpc_driver("Troubles", tmp_path), endpoint, *GRPC)
        wait_until(lambda: all(map(mq.admin.members, [*CAUSES, *HEALTHY])), "all groups are online", PATIENCE_S)
        wait_until(lambda: all(map(mq.admin.progress, ["off", "grpc-off"])), "they have subscribed", PATIENCE_S)
        doomed.kill()
        for group in "off", "grpc-off":
            mq.admin.create_group(group, consumeEnable=False)
        for group in *CAUSES, *HEALTHY:
            fill(mq, group, 600 if group.endswith("slow") else 0 if group.endswith("mixed") else 30)
        console = stack.enter_context(console_of(cluster.name_server))
        page = stack.enter_context(chromium(browser_path)).new_page(locale="en")
        page.set_default_timeout(PATIENCE_S * 1000)

        for group, cause in CAUSES.items():
            if group == "locked":  # a lock lasts only a minute
                lock_holder.kill()
                fill(mq, group, 1)
                start_remoting(stack, cluster, group)
            page.goto(f"{console.url}/#group?name={group}")
            shown = page.locator(f"[data-cause={cause}]").first
            shown.wait_for()
            (finding,) = why(cluster, group)["findings"]
            assert finding["cause"] == cause, finding
            if cause == "member_stuck":
                (member,) = mq.admin.members(group)
                assert (finding["values"]["client"], finding["message"]["offset"]) == (member["clientId"], 3)
                assert member["clientId"] in shown.inner_text()
            page.goto("about:blank")

        listed = causes_by_group(cluster)
        assert [listed[group] for group in HEALTHY] == [[], []]
        assert [why(cluster, group)["lag"] for group in ("grpc-failing", "grpc-hanging")] == [30, 1]
        wait_until(lambda: why(cluster, "failing")["lag"] == 30, "a commit has passed the messages that were sent back", PATIENCE_S)
        assert "STUCK: No consumer is online, and 30 messages wait." in command("group", "show", "absent", "-n", cluster.name_server).out


def test_at_apaches_broker_the_command_says_what_it_can_and_what_not(tmp_path):
    with ExitStack() as stack:
        cluster = Cluster("apache", tmp_path).start()
        stack.callback(cluster.stop)
        mq = stack.enter_context(trmq.sync.connect(cluster.name_server))
        groups = "mixed", "crowd", "hanging", "absent"
        create(mq, groups)
        mq.admin.reset_offset("absent", "absent", to_ms=0)
        for group in "hanging", "absent":
            fill(mq, group, 5)
        start_remoting(stack, cluster, "mixed:paid", "mixed:created", "crowd", "crowd", "hanging")

        def causes(group):
            return [finding["cause"] for finding in why(cluster, group)["findings"]]

        for group in "mixed", "crowd", "absent":
            wait_until(lambda group=group: causes(group) == [CAUSES[group]], f"{group} has its cause", PATIENCE_S)
        wait_until(lambda: why(cluster, "hanging")["lag"] == 2, "the first three are committed", PATIENCE_S)
        view = why(cluster, "hanging")
        assert (view["queues"][0]["owner"], view["findings"]) == (view["members"][0]["client"], [])
        assert view["age_ms"] > 0
        assert "cannot tell whether a queue stands still" in view["unknown"][0]
        assert causes_by_group(cluster)["absent"] == ["no_member"]

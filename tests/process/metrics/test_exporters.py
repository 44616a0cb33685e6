"""The text, the HTTP port and OTLP, with a made-up source."""

import queue
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import trio
from opentelemetry.proto.collector.metrics.v1 import metrics_service_pb2, metrics_service_pb2_grpc

from process.metrics.scraping import collector_of, scrape
from trmq import metrics
from trmq.cli.servers.group_keys import ports_of
from trmq.cli.servers.server_options import parse_options
from trmq.cluster_ops.processes.nodes import plan, wanted_ports
from trmq.config import load_broker
from trmq.config.shape import ClusterShape
from trmq.errors import ConfigError
from trmq.metrics.endpoint import CONNECTIONS_MAX, Endpoint
from trmq.metrics.family import Family
from trmq.metrics.otlp import export
from trmq.real_host import RealHost
from trmq.remoting.meter import Histogram
from trmq.sim.world import World

COUNT, SIZE = Family("counter", "things_total", "Things", "name"), Family("histogram", "size", "Sizes")


class Things:
    labels, why = {"node_id": "a"}, ""

    def __init__(self, *names):
        self.names = names

    def problem(self):
        return self.why

    def points(self):
        yield from ((COUNT, (name,), len(name)) for name in self.names)
        sizes = Histogram((1, 10))
        sizes.add(10, 3)
        yield SIZE, (), sizes


async def test_any_text_stays_the_value_of_its_label(caplog):
    name = 'a"} 1\nb{0}\\n 中文'
    found = await scrape(Things(name), metrics_label='zone: {1}"x , bad, node_id:b, le:3', metrics_label_extra="my.team:shop")
    assert found.all("things_total")[0].labels == {"name": name, "zone": '{1}"x', "node_id": "a", "my_team": "shop"}
    assert [record.args[0] for record in caplog.records] == [2, 4]


async def test_label_sets_beyond_the_limit_are_counted():
    found = await scrape(Things(*"abcde"), metrics_otel_cardinality_limit=2)
    assert [found(name) for name in ("things_total", "trmq_dropped_series", "size_count", "size_sum")] == [2, 3, 3, 30]


async def test_the_port_answers_whatever_other_peers_do(nursery, autojump_clock):
    world, source = World(1), Things("a")
    collector, host = collector_of(source), world.host("server")
    address = await nursery.start(Endpoint(host, collector).run, (host.ip, 5557), "metricsPort")

    async def ask(line):
        async with await world.host("client").connect(address) as stream:
            await stream.send_all(line + b" HTTP/1.0\r\n\r\n")
            head, _, body = b"".join([data async for data in stream]).partition(b"\r\n\r\n")
        return int(head.split()[1]), body

    idle = [await world.host("client").connect(address) for _ in range(CONNECTIONS_MAX + 5)]
    await idle[-1].aclose()
    with trio.fail_after(5):
        assert await idle[0].receive_some() == b""
        assert await ask(b"GET /readyz?verbose") == (200, b"ok\n")
    assert await ask(b"GET /master") == (503, b"this server is not a broker\n")
    source.why = "no master"
    assert await ask(b"GET /readyz") == (503, b"no master\n")
    assert await ask(b"HEAD /metrics") == (200, b"")
    assert [(await ask(line))[0] for line in (b"GET /", b"CONNECT /healthz", b"\x16\x03\x01")] == [404, 404, 400]
    source.names = (None,)
    assert (await ask(b"GET /metrics"))[0] == 500
    collector.started = False
    assert [(await ask(b"GET " + path))[0] for path in (b"/healthz", b"/readyz", b"/metrics")] == [200, 503, 200]


@pytest.mark.slow
async def test_otlp_goes_on_after_a_refusal(nursery, tmp_path, caplog):
    got, refusals = queue.Queue(), [1, 2]

    class Receiver(metrics_service_pb2_grpc.MetricsServiceServicer):
        def Export(self, request, context):
            if refusals and refusals.pop():
                context.abort(grpc.StatusCode.UNAVAILABLE, "not now")
            got.put((dict(context.invocation_metadata())["token"], request))
            return metrics_service_pb2.ExportMetricsServiceResponse()

    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        metrics_service_pb2_grpc.add_MetricsServiceServicer_to_server(Receiver(), server)
        keys = f"metricsGrpcExporterTarget=http://127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}\nmetricsGrpcExporterHeader=Token:a:b"
        config = load_broker(f"{keys}\nmetricGrpcExporterIntervalInMills=10\nmetricGrpcExporterTimeOutInMills=60000").config
        server.start()
        try:
            nursery.start_soon(export, RealHost(tmp_path), config, collector_of(Things(*map(str, range(1500)))), "here")
            found = [await trio.to_thread.run_sync(got.get, True, 60) for _ in range(2)]
            nursery.cancel_scope.cancel()
        finally:
            server.stop(None).wait()
    sent = [metric for _, request in found for metric in request.resource_metrics[0].scope_metrics[0].metrics]
    assert found[0][0] == "a:b"
    assert sum(len(one.sum.data_points) for one in sent if one.name == "things_total" and one.sum.is_monotonic) == 1500
    assert [list(one.histogram.data_points[0].bucket_counts) for one in sent if one.name == "size"] == [[0, 3, 0]]
    assert caplog.text.count("not now") == 1


def test_without_the_extra_a_file_of_apache_warns_and_the_flag_is_refused(monkeypatch):
    assert not metrics.exporter_warnings(load_broker("metricsExporterType=prom").config)
    monkeypatch.setitem(metrics.MODULES, "metrics", ("not_installed",))
    for value, remedy in ("PROM", "[metrics]"), ("2", "[metrics]"), ("LOG", "use PROM"), ("OTLP_GRPC", "metricsGrpcExporterTarget"):
        assert remedy in metrics.exporter_warnings(load_broker(f"metricsExporterType={value}").config)[0]
    with pytest.raises(ConfigError, match=r"--metrics-port.*extra \[metrics\]"):
        metrics.exporter_warnings(load_broker("metricsPort=0").config)


def test_a_service_of_kubernetes_sets_no_key():
    assert load_broker(environment={"TRMQ_METRICS_PORT": "tcp://127.0.0.1:5557"}).config.metrics_listener is None


def test_the_brokers_of_one_command_get_ports_of_their_own(tmp_path):
    shape = ClusterShape(groups=2, settings={"metricsExporterType": "PROM"})
    nodes = plan(shape, tmp_path, {name: port for name, port, _ in wanted_ports(shape, None)}, 8081)[1:]
    configs = [load_broker(flags=parse_options(node.arguments[0], node.arguments[1:]).flags).config for node in nodes]
    assert sorted(config.metrics_listener[1] for config in configs) == list(range(5557, 5557 + 10 * len(nodes), 10))
    assert ports_of(load_broker("metricsPort=5557").config, 3)["metricsPort"] == 5577

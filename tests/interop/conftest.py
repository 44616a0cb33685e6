"""Fixtures for tests against real processes and the official Java client; they warn when they skip."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from process.rig.cluster import Cluster
from process.rig.nodes import WITH_TIMERS

from . import jvm


def needs_java(item: pytest.Item) -> bool:
    """All tests here need Java, except those of trmq's client against trmq."""
    if item.path.stem != "test_trmq_client" and not item.name.startswith("test_the_example_runs"):
        return True
    return "apache" in item.name


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(str(item.fspath)).is_relative_to(Path(__file__).parent):
            item.add_marker("interop")
            if needs_java(item) and not jvm.available():
                item.add_marker(pytest.mark.skip(reason=jvm.MISSING))


@pytest.fixture(scope="session")
def java_home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    jvm.classes()
    jvm.class_archive()
    return tmp_path_factory.mktemp("java")


@pytest.fixture(scope="module", params=["trmq", "apache"])
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running name server and broker of each kind in turn, one for a whole module."""
    running = Cluster(request.param, tmp_path_factory.mktemp(request.param), **WITH_TIMERS[request.param]).start()
    yield running
    running.stop()


@pytest.fixture(scope="module")
def trmq(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A running trmq name server and broker, one for a whole module."""
    running = Cluster("trmq", tmp_path_factory.mktemp("trmq")).start()
    yield running
    running.stop()


@pytest.fixture(scope="module")
def java(trmq: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[jvm.Driver]:
    """The official Java client connected to `trmq`."""
    driver = jvm.Driver(trmq.name_server, tmp_path_factory.mktemp("driver"))
    yield driver
    driver.close()

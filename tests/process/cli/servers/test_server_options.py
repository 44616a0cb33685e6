"""The options of `serve` and `namesrv`: the configuration that they set, and their usage errors."""

from pathlib import Path

import pytest

from trmq.cli.servers.server_options import parse_options
from trmq.config import load_broker, load_namesrv, pairs
from trmq.errors import ConfigError

SETTINGS = {
    "serve": "",
    "serve -n a:1;b:2 --store ./data --listen-port 0": "namesrvAddr=a:1;b:2 storePathRootDir=data listenPort=0",
    "serve --namesrv=a:1 --role sync_master --flush sync": "namesrvAddr=a:1 brokerRole=SYNC_MASTER flushDiskType=SYNC_FLUSH",
    "serve --bind 0.0.0.0 --broker-name b --cluster c": "bindAddress=0.0.0.0 brokerName=b brokerClusterName=c",
    "serve --role slave --broker-id 1": "brokerRole=SLAVE brokerId=1",
    "serve --set listenPort=7 --listen-port 8 --set storePathRootDir=a=b": "listenPort=7 storePathRootDir=a=b",
    "namesrv -p 9877 --bind ::1 --store x": "listenPort=9877 bindAddress=::1",
}
MISTAKES = {
    "serve --listen-port": "--listen-port",
    "serve --listen-port x": "'x'",
    "serve --listen-port=": "--listen-port",
    "serve --role master": "sync_master",
    "serve --store a --store b": "--store is given more than once",
    "serve data": "does not accept 'data'",
    "serve --stor a": "did you mean --store",
    "serve --no-store": "--no-store",
    "serve --broker-id one": "'one'",
    "serve --end-with me": "stdin",
    "serve --set a": "KEY=VALUE",
    "serve -p 1": "'-p'",
    "serve --listen_port 1": "did you mean --listen-port",
    "serve -- a": "does not accept",
    "namesrv -n a:1": "'-n'",
}


@pytest.mark.parametrize("line", SETTINGS)
def test_options_set_configuration_keys(line: str) -> None:
    command, *words = line.split()
    loaded = (load_broker if command == "serve" else load_namesrv)(flags=parse_options(command, words).flags)
    assert {f"{key}={value}" for key, value in pairs(loaded.config) if loaded.origins[key] == "flag"} == set(SETTINGS[line].split())


def test_other_options_have_their_types() -> None:
    options = parse_options("serve", ["-c", "b.conf", "--namesrv-port", "0", "--end-with", "stdin"])
    assert (options.config, options.namesrv_port, options.end_with, options.log_file) == (Path("b.conf"), 0, "stdin", None)


def test_a_voter_without_the_list_does_not_start_as_a_master() -> None:
    with pytest.raises(ConfigError, match="needs dLegerPeers"):
        load_broker(flags=parse_options("serve", ["--voter", "n0"]).flags)


@pytest.mark.parametrize("line", MISTAKES)
def test_a_mistake_is_named(line: str) -> None:
    command, *words = line.split()
    with pytest.raises(ConfigError, match=MISTAKES[line]):
        parse_options(command, words)

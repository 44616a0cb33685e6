"""The addresses of the simulated servers, and the keys that keep their files small."""

from __future__ import annotations

from random import Random
from typing import Any

from trmq_lab.taps.network_tap import HA_PORT, PORT

NAMES = "10.0.0.1"
PROXY = "10.0.3.1"
PROXY_PORT = 8080
VOTE_PORT = 40911
CONTROLLER_PORT = 9878
GRPC_PORT = 8081
ENDPOINT: dict[str, Any] = {"grpc_server_port": GRPC_PORT, "min_invisible_time_mills_for_recv": 1}
SEGMENT = 4096
SMALL: dict[str, Any] = {
    "broker_cluster_name": "C",
    "bind_address": "0.0.0.0",
    "namesrv_addr": f"{NAMES}:9876",
    "listen_port": PORT,
    "ha_listen_port": HA_PORT,
    "mapped_file_size_commit_log": SEGMENT,
    "mapped_file_size_consume_queue": 400,
    "max_hash_slot_num": 50,
    "max_index_num": 200,
    "max_message_size": 2000,
    "default_topic_queue_nums": 2,
    "register_name_server_period": 10_000,
}
VARIED: dict[str, tuple[Any, ...]] = {
    "mapped_file_size_consume_queue": (20, 60),
    "max_index_num": (8,),
    "max_hash_slot_num": (1,),
    "flush_interval_commit_log": (20, 5000),
    "ha_transfer_batch_size": (1024,),
    "ha_send_heartbeat_interval": (1000,),
    "voter_election_timeout_ms": (500,),
    "ha_max_time_slave_not_catchup": (500,),
}
"""Other values that an example may draw for a key. Tiny files and short timeouts reach rare states sooner. Each promise holds for them."""
SCRUBBERS: dict[str, tuple[int, ...]] = {"scrub_pause_ms": (2000, 5000, 10_000), "scrub_bytes_per_second": (2 << 20, 2 << 20, 128 << 10)}


def scrubber_keys(seed: int) -> dict[str, int]:
    """The scrubber's settings for a run with damage. This uses a generator of its own, so it changes no other draw."""
    rng = Random(f"scrubber/{seed}")
    return {key: rng.choice(values) for key, values in SCRUBBERS.items()}

"""Requests of Apache's tools for parts that trmq does not have. Each is refused with its reason, and none pretends to work.

Source: ref:features#7.1.
"""

from __future__ import annotations

from trmq.wire.codes import RequestCode as Code

NO_ROCKSDB = "trmq has no RocksDB store"
COLD_DATA = "trmq reads old messages in threads, and has no flow control for them"
CONTAINER = "trmq has no broker container; start one process for each broker"
REASONS: dict[int, str] = {
    Code.ADD_BROKER: CONTAINER,
    Code.REMOVE_BROKER: CONTAINER,
    Code.UPDATE_COLD_DATA_FLOW_CTR_CONFIG: COLD_DATA,
    Code.REMOVE_COLD_DATA_FLOW_CTR_CONFIG: COLD_DATA,
    Code.GET_COLD_DATA_FLOW_CTR_INFO: COLD_DATA,
    Code.SET_COMMITLOG_READ_MODE: "trmq does not map its log into memory, so it has no read-ahead mode",
    Code.CHECK_ROCKSDB_CQ_WRITE_PROGRESS: f"{NO_ROCKSDB}; `trmq store check` checks the queues",
    Code.EXPORT_ROCKSDB_CONFIG_TO_JSON: f"{NO_ROCKSDB}; its metadata is in JSON files in config/",
    Code.POP_ROLLBACK: f"{NO_ROCKSDB}; its pop state is in the log",
}


def not_supported(code: int) -> str:
    """The remark for a request without a handler. It begins like Apache's."""
    return f" request type {code} not supported" + (f": {REASONS[code]}" if code in REASONS else "")

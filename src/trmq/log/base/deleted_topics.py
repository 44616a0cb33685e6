"""Where the log ended when a topic was deleted: `trmq/deleted-topics.json`. The broker writes it (`broker/tables/deletion.py`).

    {"deletedTopics": {"orders": 1234567, "@billing": 1234999}}

Records of `orders` below that offset belong to the deleted topic, so no queue is built from them. `@billing` is a consumer group whose
offsets were deleted. The records of `!orders` were purged, and those of `<orders` are older than its `reserve.time`: they keep their units.
"""

from __future__ import annotations

import msgspec

from trmq.common.remedies import forget
from trmq.errors import StoreMismatch
from trmq.host import Disk
from trmq.log.base.config_file import load_json_text

PATH = "trmq/deleted-topics.json"

# The prefixes of the entries that only hide messages. No topic name contains them.
PURGED = "!"
AGED = "<"


class DeletedTopicsFile(msgspec.Struct, rename="camel"):
    deleted_topics: dict[str, int] = msgspec.field(default_factory=dict)


def read_deleted_topics(disk: Disk) -> dict[str, int]:
    """topic -> log offset, the oldest deletion first. Raises `StoreMismatch` for a file that cannot be read."""
    text = load_json_text(disk, PATH)
    try:
        return {} if text is None else msgspec.json.decode(text, type=DeletedTopicsFile).deleted_topics
    except msgspec.DecodeError as error:
        raise StoreMismatch(
            f"{PATH} in the store cannot be read: {error}; {forget(PATH)}; recently deleted topics may then return"
        ) from None

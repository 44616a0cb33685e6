"""Reads `trmq/deleted-topics.json`: where the log ended when a topic was deleted. The broker writes it (`broker/tables/deletion.py`).

    {"deletedTopics": {"orders": 1234567, "@billing": 1234999}}

The value is a log offset. The key's prefix says what happened:

* `orders`: the topic was deleted. Its records below the offset belong to the deleted topic, so no queue is built from them.
* `@billing`: the offsets of this consumer group were deleted.
* `!orders`: the topic's records below the offset were purged.
* `<orders`: they are older than the topic's `reserve.time`.

In the last two cases the messages are only hidden, and keep their units.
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
            f"{PATH} in the data directory cannot be read: {error}; {forget(PATH)}; recently deleted topics may then return"
        ) from None

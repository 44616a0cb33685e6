"""The name server's two files, the KV table and the changed settings, and their handlers.

An operator's change is answered when it is durable. The roster's entries are written in the background, so that a slow or full disk holds
up no broker.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from posixpath import basename

import trio
from msgspec.structs import replace

from trmq.common.file_seal import seal_holds, sealed
from trmq.common.generations import GENERATION_MAX
from trmq.config import properties_text
from trmq.errors import ConfigError, DiskFailed, DiskFull, RemoteProtocolError
from trmq.host import Disk
from trmq.message import WRITE
from trmq.remoting import Connection, HandlerSteps, Job
from trmq.runtime.durable_file import read_file, replace_file
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal
from trmq.wire.bodies import encode_in_steps
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.fastjson import Steps
from trmq.wire.headers import route as headers
from trmq.wire.roster import GENERATIONS, ROSTER, TOPICS_MAX, RosterEntry

from .kv import ORDER_TOPICS, KeyValues
from .registry import DOWN_MAX, Registry
from .settings import Settings

log = logging.getLogger(__name__)

WRITE_AGAIN_S = 60.0
DAMAGED_ENDING = ".damaged"
SAVED_BYTES_A_SECOND = 4 << 20
"""Each write encodes the whole table in one step. So the larger it is, the longer is the pause before the roster's next write."""


class ConfigRequests:
    """Serves the requests for the KV table and the settings, and saves both in their files.

    The KV table also holds the roster of broker groups (namespace `ROSTER`) and their generations (namespace `GENERATIONS`).
    """

    def __init__(self, disk: Disk, registry: Registry, folder: str, origins: Mapping[str, str] | None) -> None:
        self.kv = KeyValues()
        self._disk = disk
        self._registry = registry
        self._kv_file = _inside(folder, basename(registry.config.kv_config_path) or "kvConfig.json")
        self._settings_file = _inside(folder, basename(registry.config.config_store_path) or "updated-config.json")
        self._settings = Settings(registry.config, origins)
        self._is_replaceable = False
        self._writing = trio.Lock()
        self._roster_changed = Signal()
        self._kept_by_master: set[str] = set()
        """The groups whose present master writes their entry itself."""

    def load(self, *, is_replaceable: bool = False) -> None:
        """Read both files. Raises `ConfigError` if one is damaged.

        A name server that `is_replaceable` sets a damaged file aside instead. It seals its files, so that it notices each change.
        """
        self._is_replaceable = is_replaceable
        self._load_file(self._kv_file, self._take_kv)
        self._load_file(self._settings_file, self._settings.load)
        self._registry.config = self._settings.config
        # No broker has registered yet, so each group of the roster begins as down.
        for name, text in islice((self.kv.namespace(ROSTER) or {}).items(), DOWN_MAX):
            self._registry.down[name] = RosterEntry.decode(text).cluster
        for name, text in (self.kv.namespace(GENERATIONS) or {}).items():
            if re.fullmatch("[0-9]{1,4}", text) and int(text) <= GENERATION_MAX:
                self._registry.fencing.begin(name, int(text))

    def _load_file(self, path: str, take: Callable[[bytes, str], None]) -> None:
        """Pass the content and the path to `take`, which raises `ConfigError` for a bad content. A missing file is skipped."""
        if (content := read_file(self._disk, path)) is None:
            return
        if not self._is_replaceable:
            take(content, path)
            return
        if seal_holds(content) is not False:
            with suppress(ConfigError):
                take(content, path)
                return
        self._disk.rename(path, path + DAMAGED_ENDING)
        log.warning(
            "%s is damaged, and is kept as %s: this name server starts without it, as on a replaced machine; check the disk, and repeat "
            "any change of settings or of the KV configuration that you have made at the name servers",
            path,
            path + DAMAGED_ENDING,
        )

    def _take_kv(self, content: bytes, path: str) -> None:
        self.kv = KeyValues.from_json(content, path)

    async def _save(self, path: str, content: bytes) -> None:
        await replace_file(self._disk, path, sealed(content) if self._is_replaceable else content)

    def begin_generation(self, name: str, generation: int) -> None:
        """Note a forced switch of the broker group `name`, which fences its brokers of earlier generations.

        It is saved in the background.
        """
        if (forgotten := self._registry.fencing.begin(name, generation)) is not None:
            self.kv.delete(GENERATIONS, forgotten)
        try:
            self.kv.put(GENERATIONS, name, str(generation))
        except RemoteProtocolError as error:
            log.warning(
                "a restart would forget the forced switch of %s (an operator has set new voters), "
                "and could route clients to the former voters again, because %s: delete unused entries of the KV configuration",
                name,
                error,
            )
        self._roster_changed.set()

    def enrol(self, name: str, cluster: str, *, has_new_master: bool) -> None:
        """Add a broker group to the roster, or update its entry with the topics that it has registered.

        The name server does this for Apache's masters and for those of earlier trmq releases, which write no entry. It leaves the entry
        alone while the present master writes it. A roster with `DOWN_MAX` groups takes no new one.
        """
        stored = self.kv.get(ROSTER, name)
        if has_new_master or stored is None:
            self._kept_by_master.discard(name)
        if name in self._kept_by_master or (stored is None and self.kv.count(ROSTER) >= DOWN_MAX):
            return
        entry = RosterEntry(cluster) if stored is None else RosterEntry.decode(stored)
        if self._registry.master_address(name) is not None:  # the group takes sends, so it is no longer known to be empty
            entry = replace(entry, cluster=cluster, topics=self._registered_topics(name), unfinished=entry.unfinished or None)
        # Store the first text that fits: the whole entry, or else the entry without its topics.
        for text in entry.texts():
            with suppress(RemoteProtocolError):  # a full table must not keep a broker out of the routes
                if text != stored:
                    self.kv.put(ROSTER, name, text)
                    self._roster_changed.set()
                return

    def _registered_topics(self, name: str) -> dict[str, int] | None:
        """Topic -> the number of its writable queues in the broker group `name`. None if the group has too many topics for an entry."""
        table = self._registry.queues
        if len(topics := table.topics_of.get(name, ())) > TOPICS_MAX:
            return None
        queues = ((topic, table.topics[topic][name]) for topic in topics)
        return {topic: its.write_queue_nums if its.perm & WRITE else 0 for topic, its in queues}

    def is_own_entry(self, conn: Connection, command: Command) -> bool:
        """Whether the request comes from a master, and is about its own group's entry in the roster."""
        return command.ext.get("namespace") == ROSTER and self._registry.is_link_of_master(conn, command.ext.get("key", ""))

    def retire(self, name: str) -> None:
        """Forget a broker group that is gone for good: its entry in the roster, and its generation."""
        self.kv.delete(ROSTER, name)
        self.kv.delete(GENERATIONS, name)
        self._registry.fencing.forget(name)
        self._kept_by_master.discard(name)
        self._roster_changed.set()

    async def save_roster(self) -> None:
        """Write the KV table after each change of the roster, until cancelled."""
        while True:
            await self._roster_changed.wait()
            try:
                async with self._writing:
                    content = self.kv.to_json()
                    await self._save(self._kv_file, content)
                await trio.sleep(len(content) / SAVED_BYTES_A_SECOND)
            except (DiskFull, DiskFailed) as error:
                log.warning(
                    "the list of broker groups is not saved, so a restart would forget those that are down: %s; the name server keeps "
                    "trying to save it",
                    error,
                )
                await trio.sleep(WRITE_AGAIN_S)
                self._roster_changed.set()

    def put_kv(self, conn: Connection, command: Command) -> Job | bytes:
        """Set a key. A change of the roster is answered at once, and any other change when it is durable."""
        header = command.header(headers.PutKVConfig)
        _require_writable(header.namespace)
        # The sender is a hidden broker, such as a master of an earlier generation. Its topics are outdated, so its entry is ignored.
        if header.namespace == ROSTER and any(live.link is conn for live in self._registry.fencing.hidden(header.key)):
            return encode_response(command, ResponseCode.SUCCESS)
        self.kv.put(header.namespace, header.key, header.value)
        if self.is_own_entry(conn, command):
            self._kept_by_master.add(header.key)
        if header.namespace == ROSTER:
            self._roster_changed.set()
            return encode_response(command, ResponseCode.SUCCESS)
        return self._kv_changed(command, header.namespace, header.key)

    def delete_kv(self, conn: Connection, command: Command) -> Job:
        header = command.header(headers.DeleteKVConfig)
        _require_writable(header.namespace)
        self.kv.delete(header.namespace, header.key)
        if header.namespace == ROSTER:
            self._kept_by_master.discard(header.key)
        return self._kv_changed(command, header.namespace, header.key)

    def get_kv(self, conn: Connection, command: Command) -> bytes:
        header = command.header(headers.GetKVConfig)
        value = self.kv.get(header.namespace, header.key)
        if value is None:
            remark = f"No config item, Namespace: {header.namespace} Key: {header.key}"
            return encode_response(command, ResponseCode.QUERY_NOT_FOUND, remark=remark)
        if self._hides_names(conn, header.namespace):
            value = _without_names(value)
        return encode_response(command, ResponseCode.SUCCESS, headers.GetKVConfigResponse(value=value))

    def list_kv(self, conn: Connection, command: Command) -> HandlerSteps:
        namespace = command.header(headers.GetKVListByNamespace).namespace
        body = yield from (self._roster_without_names() if self._hides_names(conn, namespace) else self.kv.body(namespace))
        if not body:
            return encode_response(command, ResponseCode.QUERY_NOT_FOUND, remark=f"No config item, Namespace: {namespace}")
        return encode_response(command, ResponseCode.SUCCESS, body=body)

    def _hides_names(self, conn: Connection, namespace: str) -> bool:
        """Whether a read gets the roster without the names of topics. Everybody may read it, and only a broker needs the stored text."""
        return namespace == ROSTER and self._registry.config.cluster_authentication_enabled and conn not in self._registry.links

    def _roster_without_names(self) -> Steps[bytes]:
        """Like `KeyValues.body`, for the roster."""
        yield
        table = dict(self.kv.namespace(ROSTER) or {})
        pace = Pace()
        for name, text in table.items():
            table[name] = _without_names(text)
            if pace.due():
                yield
        return (yield from encode_in_steps(KVTable(table))) if table else b""

    def get_config(self, conn: Connection, command: Command) -> bytes:
        return encode_response(command, ResponseCode.SUCCESS, body=properties_text(self._registry.config).encode())

    def update_config(self, conn: Connection, command: Command) -> Job:
        """Apply the settings in the request's body at once, and answer when they are saved."""
        self._settings.change(command.body)
        self._registry.config = self._settings.config
        self._registry.forget_answers()
        return self._after_persisting(command, self._settings_file, self._settings.kept)

    def _kv_changed(self, command: Command, namespace: str, key: str) -> Job:
        """Return the job that saves the KV table and then answers.

        A topic's order configuration is in its route, so a change of it drops the cached route first.
        """
        if namespace == ORDER_TOPICS:
            self._registry.forget_answers([key])
        return self._after_persisting(command, self._kv_file, lambda: self.kv.to_json())

    def _after_persisting(self, command: Command, path: str, content: Callable[[], bytes]) -> Job:
        """Return a job that writes `content()` durably to `path`, and then answers `command` with success."""

        async def run() -> bytes:
            # The content is taken under the lock, so a later write never has older content.
            async with self._writing:
                await self._save(path, content())
            return encode_response(command, ResponseCode.SUCCESS)

        return Job(run)


@lru_cache(maxsize=128)
def _without_names(entry: str) -> str:
    return RosterEntry.decode(entry).without_names().encode()


def _require_writable(namespace: str) -> None:
    """Refuse a change of the generations, which only the name server writes. Every client of a proxy can change the KV table."""
    if namespace == GENERATIONS:
        raise RemoteProtocolError(
            f"only the name server writes {GENERATIONS}, the KV namespace that records forced switches (new voters set by an operator): "
            "to remove a broker group's entry, use `trmq ha retire`",
            ResponseCode.NO_PERMISSION,
        )


def _inside(folder: str, name: str) -> str:
    return f"{folder}/{name}" if folder else name

"""`ClusterFolder`: reads the folder that `trmq cluster init` wrote, and changes several of its files in one step.

The files say what the cluster should be, and `trmq cluster roll` makes it so. After each change, they are fit to be copied to one machine
at a time.

A change is first written whole into a journal, and then into its files. The next command finishes a change that was interrupted.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import msgspec

from trmq.config import BrokerConfig, load_broker
from trmq.config.properties import read_properties, with_values
from trmq.errors import ConfigError, StoreLocked
from trmq.real_host import RealDisk

from .folders import CONF, IGNORE_ALL, OPERATOR, UPKEEP, Folders, folder_name, write_file

T = TypeVar("T")
NOTES = f"{UPKEEP}/notes.json"
JOURNAL = f"{UPKEEP}/unfinished.json"
LOCK = f"{UPKEEP}/lock"
Values = dict[str, str | None]
"""New values of keys. None removes a key."""
Files = dict[str, bytes | None]
"""The new content of files, by their paths in the folder. None removes a file."""


class Step(msgspec.Struct, frozen=True):
    """One step of a change that takes several rounds of restarts: the new values in each machine's file, and in the operator's."""

    machines: Values
    operator: Values = {}


class Restore(msgspec.Struct, rename="camel"):
    """An unfinished restore of the backup `source`, which is from the time `began_ms`. All stores were empty when it began."""

    source: str
    began_ms: int
    token: str
    """The restored store gets this random text, by which a repeated command knows it."""
    has_store: bool = False
    """The store is complete, so any roll can finish the restore."""


class Notes(msgspec.Struct, rename="camel"):
    """What the commands must remember besides the machines' files."""

    changes: dict[str, list[Step]] = {}
    """Each unfinished change, with the steps that the files do not have yet. The next step is due when all machines run the files."""
    removed: dict[str, str] = {}
    """The voter id of each machine that has left the files, until a roll has stopped it."""
    former_secrets: dict[str, int] = {}
    """The earlier values of innerClientAuthenticationCredentials, which older backups need. Each has the time of its end, or 0 before."""
    password_times: dict[str, int] = {}
    """By user: when its folder got its present password. All times are ms since 1970."""
    new_passwords: dict[str, str] = {}
    """By user: a password that the cluster may have already, but the application's folder does not."""
    restore: Restore | None = None
    revisions: list[str] = []
    """A digest of the machines' files for each state that was rolled out. A machine with another one has files of another copy."""
    is_new: bool = False
    """No roll has seen the cluster ready yet. Only `trmq cluster init` sets this."""


class ClusterFolder:
    """The operator's folder. Get one from `open_folder`. A change of `notes` is saved by the next `commit`."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self._finish_journal()
        self.notes = _decoded(top / NOTES, Notes) or Notes()

    # --- reading

    def config(self, folder: str) -> BrokerConfig:
        """Load the file in one of the folders. Raises `ConfigError`."""
        return load_broker(self.text_of(folder), str(self.top / folder / CONF)).config

    def text_of(self, folder: str) -> str:
        return read_properties(self.top / folder / CONF)

    def machines(self) -> dict[str, BrokerConfig]:
        """The configuration of each machine by its host, the voters first. Raises `ConfigError` if the files disagree on the machines."""
        found = {config.own_host: config for config in self._configs().values() if config.is_machine}
        if not found:
            raise ConfigError(
                f"{self.top} contains no machine's directory: copy these directories back from the machines, without their data directories"
            )
        first = next(iter(found.values()))
        for host in {**found, **first.voter_id_of}:
            path = self.top / folder_name(host) / CONF
            if host not in found or not path.exists() or self.config(folder_name(host)).own_host != host:
                raise ConfigError(
                    f"{path} is missing, or does not belong to {host}: copy it back from that machine, without its data directory"
                )
            if (found[host].voter_id_of, found[host].standby_hosts) != (first.voter_id_of, first.standby_hosts):
                raise ConfigError(f"{path} lists other machines than the file of {first.own_host}: give all files the same lists")
        return {host: found[host] for host in first.all_hosts}

    def any_machine(self) -> BrokerConfig:
        """The configuration of the first machine, for the keys that all machines share."""
        return next(iter(self.machines().values()))

    def clients(self) -> dict[str, BrokerConfig]:
        """The configurations of the operator and of the applications, by folder."""
        return {name: config for name, config in self._configs().items() if config.is_client_file}

    def applications(self) -> dict[str, BrokerConfig]:
        """The configuration of each application that has a user, by folder."""
        return {name: config for name, config in self.clients().items() if name != OPERATOR and config.access_key}

    def _configs(self) -> dict[str, BrokerConfig]:
        return {file.parent.name: self.config(file.parent.name) for file in sorted(self.top.glob(f"*/{CONF}"))}

    def files_of(self, folder: str) -> dict[str, bytes]:
        """The content of a folder's files, by name. Hidden files and inner folders, such as a store, are left out."""
        paths = sorted((self.top / folder).iterdir())
        return {path.name: path.read_bytes() for path in paths if path.is_file() and not path.name.startswith(".")}

    # --- changing

    def edited(self, folder: str, values: Mapping[str, str | None]) -> Files:
        """The file of one folder with these values. This writes nothing. Raises `ConfigError` if the result is not valid."""
        text = with_values(self.text_of(folder), values)
        load_broker(text, str(self.top / folder / CONF))
        return {f"{folder}/{CONF}": text.encode()}

    def edited_machines(self, values: Mapping[str, str | None]) -> Files:
        """The same for the files of all machines."""
        return {path: text for host in self.machines() for path, text in self.edited(folder_name(host), values).items()}

    def note_revision(self) -> str:
        """Save the digest of the machines' present files in the notes, and return it."""
        files = {host: self.files_of(folder_name(host)) for host in self.machines()}
        revision = hashlib.sha256(msgspec.json.encode(files)).hexdigest()[:16]
        if revision not in self.notes.revisions:
            self.notes.revisions.append(revision)
            self.commit()
        return revision

    def commit(self, files: Files | None = None) -> None:
        """Write these files and the notes, so that an interruption leaves all of them changed or none."""
        write_file(self.top / JOURNAL, msgspec.json.encode({**(files or {}), NOTES: msgspec.json.encode(self.notes)}))
        self._finish_journal()

    def _finish_journal(self) -> None:
        """Write the files of the journal, and then remove it. A folder is created with its first file, and removed with its last."""
        if (files := _decoded(self.top / JOURNAL, Files)) is None:
            return
        for name, content in files.items():
            path = self.top / name
            if content is None:
                path.unlink(missing_ok=True)
            else:
                _make_private(path.parent)
                write_file(path, content)
        for folder in {(self.top / name).parent for name in files}:
            if folder.exists() and set(os.listdir(folder)) <= IGNORE_ALL.keys():
                for name in os.listdir(folder):
                    (folder / name).unlink()
                folder.rmdir()
        (self.top / JOURNAL).unlink()


def first_notes() -> Folders:
    """The folder with the notes of a new cluster."""
    return {UPKEEP: {Path(NOTES).name: msgspec.json.encode(Notes(is_new=True))}}


@contextmanager
def open_folder(top: Path) -> Iterator[ClusterFolder]:
    """Lock the operator's folder for the block. Two rolls at once could stop two machines.

    Raises `ConfigError` if it is no such folder, if another command has it, or if its disk refuses a read or a write in the block.
    """
    top = top.expanduser()
    if not (top / OPERATOR / CONF).is_file():
        raise ConfigError(f"{top / OPERATOR / CONF} does not exist: give --folder the directory that `trmq cluster init` wrote")
    disk = RealDisk(top)
    try:
        _make_private(top / UPKEEP)
        try:
            disk.lock(LOCK)
        except StoreLocked:
            raise ConfigError(f"another command is working with {top}: wait until it has finished") from None
        try:
            yield ClusterFolder(top)
        finally:
            disk.unlock(LOCK)
    except BrokenPipeError:
        raise
    except OSError as error:
        raise ConfigError(f"cannot use {error.filename or top} ({error.strerror}): correct that, and run the command again") from None


def _make_private(folder: Path) -> None:
    """Create a folder that only its owner can read, and that git ignores."""
    folder.mkdir(0o700, parents=True, exist_ok=True)
    for name, content in IGNORE_ALL.items():
        if not (folder / name).exists():
            write_file(folder / name, content)


def _decoded(path: Path, kind: type[T]) -> T | None:
    """Read a JSON file. None if it does not exist. Raises `ConfigError` if it is damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except FileNotFoundError:
        return None
    except msgspec.DecodeError as error:
        raise ConfigError(f"{path} is damaged ({error}): restore it from your copy of the cluster directory") from None

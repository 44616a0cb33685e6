"""Makes a new store from a backup, for `trmq store restore`.

The result is like the store of a single master after a power cut, and can move to any mode from there.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from trmq.common.file_seal import seal_holds, sealed
from trmq.common.store_layout import COMMIT_LOG, GROUPS, NAMESRV, OWN_CHECKPOINT, RESTORING
from trmq.config import read_updates, updates
from trmq.errors import ConfigError, CorruptRecord, RemoteProtocolError
from trmq.log.base.config_file import load_json_text
from trmq.real_host import RealDisk
from trmq.replica.standing import identity
from trmq.wire import fastjson
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.roster import GENERATIONS, UNREACHED

from .manifest import FILES, Content, Manifest, damaged, read_manifest
from .new_folder import must_be_empty, new_folder
from .parts import TOPS, log_folders
from .progress import Progress
from .salvage import Salvage
from .sparse import checksum_of, must_be_apart, pieces_of, write_sparse
from .verifying import damaged_records, damaged_tables, files_of, listed

KEY_VALUES = f"{NAMESRV}/kvConfig.json"


def restore_backup(
    backup: Path, store: Path, meter: Progress, commit_log: Path = Path(COMMIT_LOG), *, on_loss: Callable[[str], None] | None = None
) -> Manifest:
    """Copy a backup into the empty folder `store`, verify each file and each record, and return the manifest.

    `commit_log` is the folder for the log, absolute or relative to the store. With `on_loss`, the damaged parts of the backup are given
    up, and it gets a sentence for each. This only reads the backup. Raises `ConfigError`, `LogError` and `OSError`, and then leaves no file
    in `store`.
    """
    manifest = read_manifest(backup)
    files = backup / FILES
    logs = log_folders(store, commit_log, files)
    meter.total = manifest.used
    log = logs[Path()]
    if any(folder.resolve().is_relative_to(backup.resolve()) for folder in (store, log)) or store.is_relative_to(log):
        raise ConfigError(
            f"the directories {backup}, {store} and {log} overlap: give separate paths for the backup, the data directory and the "
            "commit log"
        )
    # The name at the top of the store below which the log lies. Empty if the log is outside the store.
    inside = log.relative_to(store).parts[:1] if log.is_relative_to(store) else ()
    places = {inner / COMMIT_LOG: folder for inner, folder in logs.items()}
    with new_folder(store, RESTORING, sorted({*TOPS, *inside})):
        if not inside:
            _link_log(store / COMMIT_LOG, log)
        changed = {}
        for path, content in manifest.files.items():
            folder = Path(path).parent
            if not _copy(files / path, places.get(folder, store / folder) / Path(path).name, content, meter):
                changed[path] = content
        must_be_apart(store, manifest.files)
        may_lose = on_loss is not None
        losses = [loss for inner in logs for loss in _salvage(backup, store, inner, logs[inner], manifest, changed, may_lose=may_lose)]
        if losses and not may_lose:
            raise CorruptRecord(
                f"the backup {backup} is damaged ({listed(losses)}): use another backup, or add --give-up to restore all the rest"
            )
        for inner in logs:
            _forget_role(store / inner)
        _forget_switches(store)
    for loss in losses:
        assert on_loss is not None
        on_loss(loss)
    return manifest


def is_sound(backup: Path) -> bool:
    """Whether a restore of this backup would find no damage. It reads the whole backup twice."""
    files = backup / FILES
    with suppress(ConfigError, CorruptRecord, OSError):
        manifest = read_manifest(backup)
        if any(checksum_of(files / path, content.length) != content.sha256 for path, content in manifest.files.items()):
            return False
        return not any(_has_flaws(files, inner, manifest, COMMIT_LOG) for inner in log_folders(files, Path(COMMIT_LOG), files))
    return False


def _has_flaws(top: Path, inner: Path, manifest: Manifest, log: str) -> bool:
    return bool(damaged_tables(top, inner, may_be_edited=True) or damaged_records(top, inner, files_of(inner, manifest.files), log))


def _copy(source: Path, target: Path, content: Content, meter: Progress) -> bool:
    """Copy one file, and return whether it matches its checksum. A missing file is all zeros."""
    pieces = pieces_of(RealDisk(source.parent), source, source.stat().st_ino, content.length) if source.is_file() else ()
    written = write_sparse(target, pieces, content.size, meter.count)
    # The backup lacks the zeros at the file's end.
    os.truncate(target, content.size)
    return written.sha256 == content.sha256


def _salvage(
    backup: Path, top: Path, inner: Path, log: Path, manifest: Manifest, changed: dict[str, Content], *, may_lose: bool
) -> list[str]:
    """Mend the restored store of one broker group, and return what it has lost. `changed` has the files that differ from the manifest."""
    files = files_of(inner, manifest.files)
    own = [path for path in files_of(inner, changed) if not path.startswith(f"{GROUPS}/")]
    # Only trmq's checkpoint lets recovery go on behind a record that was given up.
    if OWN_CHECKPOINT not in files:
        if own or _has_flaws(top, inner, manifest, str(log)):
            raise damaged(backup, f"{FILES}/{(inner / own[0]).as_posix()} does not match its checksum" if own else "its store was damaged")
        return []
    salvage = Salvage(top / inner, log, files, own)
    salvage.run(may_lose=may_lose)
    return [f"{inner.as_posix()}: {loss}" if inner.parts else loss for loss in salvage.losses]


def _link_log(link: Path, log: Path) -> None:
    """Create the empty folder `log` outside the store, and make the store's `link` lead to it. Raises `ConfigError`."""
    must_be_empty(log)
    log.mkdir(0o700, parents=True, exist_ok=True)
    if link.resolve() != log.resolve():
        if os.path.lexists(link):
            raise ConfigError(f"{link} exists, and does not point to {log}: remove it")
        link.symlink_to(log, target_is_directory=True)


def _forget_role(store: Path) -> None:
    """Make a restored store that of a new master: reset its saved identity, and drop the saved changes of brokerRole and brokerId."""
    disk = RealDisk(store)
    old = decode_body(load_json_text(disk, identity.PATH) or b"{}", identity.Identity)
    _rewrite(store, identity.PATH, encode_body(old.as_restored()))
    if text := load_json_text(disk, updates.PATH):
        kept = {key: update for key, update in read_updates(text).items() if key not in ("brokerRole", "brokerId")}
        _rewrite(store, updates.PATH, msgspec.json.encode(kept))


def _forget_switches(store: Path) -> None:
    """Take from the name server's key-value table what it knows of the former brokers. With a forced switch, it would hide the new ones."""
    file = store / KEY_VALUES
    content = file.read_bytes() if file.exists() else b""
    if seal_holds(content) is False:  # the name server sets a damaged file aside, and warns
        return
    with suppress(RemoteProtocolError, ValueError, TypeError):
        table = msgspec.convert(fastjson.loads(content), dict[str, dict[str, dict[str, str]]]).get("configTable", {})
        text = msgspec.json.encode({"configTable": {name: keys for name, keys in table.items() if name not in (GENERATIONS, UNREACHED)}})
        _rewrite(store, KEY_VALUES, sealed(text) if seal_holds(content) else text)


def _rewrite(store: Path, path: str, text: bytes) -> None:
    """Replace a file of the store, and remove its `.bak` copy, which has the old content."""
    (store / path).parent.mkdir(exist_ok=True)
    (store / path).write_bytes(text)
    (store / f"{path}.bak").unlink(missing_ok=True)

"""Makes a new store from a backup, for `trmq store restore`.

The result is like the store of a single master after a power cut, and can move to any mode from there.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from trmq.common.store_layout import COMMIT_LOG, RESTORING
from trmq.config import read_updates, updates
from trmq.errors import ConfigError
from trmq.log.base.config_file import load_json_text
from trmq.real_host import RealDisk
from trmq.replica.standing import identity
from trmq.wire.bodies import decode_body, encode_body

from .manifest import FILES, Manifest, damaged, read_manifest
from .new_folder import must_be_empty, new_folder
from .parts import TOPS, log_folders
from .progress import Progress
from .sparse import must_be_apart, pieces_of, write_sparse


def restore_backup(backup: Path, store: Path, meter: Progress, commit_log: Path = Path(COMMIT_LOG)) -> Manifest:
    """Copy a backup into the empty folder `store`, verify each file's checksum, and return the manifest.

    `commit_log` is the folder for the log, absolute or relative to the store. This only reads the backup. Raises `ConfigError`, `LogError`
    and `OSError`, and then leaves no file in `store`.
    """
    manifest = read_manifest(backup)
    files = backup / FILES
    logs = log_folders(store, commit_log, files)
    disk = RealDisk(files)
    meter.total = manifest.used
    log = logs[Path()]
    if any(folder.resolve().is_relative_to(backup.resolve()) for folder in (store, log)) or store.is_relative_to(log):
        raise ConfigError(
            f"the directories {backup}, {store} and {log} overlap: give separate paths for the backup, the data directory and the "
            "commit log"
        )
    for path, content in manifest.files.items():
        if not (files / path).is_file() or (files / path).stat().st_size != content.length:
            raise damaged(backup, f"{FILES}/{path} is missing or has another size")
    # The name at the top of the store below which the log lies. Empty if the log is outside the store.
    inside = log.relative_to(store).parts[:1] if log.is_relative_to(store) else ()
    places = {inner / COMMIT_LOG: folder for inner, folder in logs.items()}
    with new_folder(store, RESTORING, sorted({*TOPS, *inside})):
        if not inside:
            _link_log(store / COMMIT_LOG, log)
        for path, content in manifest.files.items():
            source = files / path
            folder = Path(path).parent
            target = places.get(folder, store / folder) / source.name
            pieces = pieces_of(disk, source, source.stat().st_ino, content.length)
            if write_sparse(target, pieces, content.size, meter.count).sha256 != content.sha256:
                raise damaged(backup, f"{FILES}/{path} does not match its checksum")
            # The backup lacks the zeros at the file's end.
            os.truncate(target, content.size)
        must_be_apart(store, manifest.files)
        for inner in logs:
            _forget_role(store / inner)
    return manifest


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


def _rewrite(store: Path, path: str, text: bytes) -> None:
    """Replace a file of the store, and remove its `.bak` copy, which has the old content."""
    (store / path).parent.mkdir(exist_ok=True)
    (store / path).write_bytes(text)
    (store / f"{path}.bak").unlink(missing_ok=True)

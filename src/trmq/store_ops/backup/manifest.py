"""`manifest.json`: the files of a backup, with their checksums. The files themselves are in `files/`."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePath

import msgspec

from trmq.errors import ConfigError, CorruptRecord
from trmq.store_ops.store_folder import MANIFEST

from .parts import TOPS

FILES = "files"
UNFINISHED = "unfinished-backup"
"""The marker file that lies in a backup's folder while the backup is being written."""
SPARE_MANIFEST = f"{MANIFEST}.bak"
"""A second copy. Without it, one flipped bit would cost the whole backup."""
FORMAT = 1


class Content(msgspec.Struct, frozen=True):
    """The manifest's entry for one file.

    The file has `size` bytes in the store. The backup has the first `length`, and the rest is zero. `used` is `length` without the holes.
    `sha256` covers the first `length` bytes, with the holes as zeros.
    """

    size: int
    length: int
    used: int
    sha256: str


class Manifest(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """The description of a backup: when it began, in ms since 1970, and each file by its path in the store."""

    began_ms: int
    files: dict[str, Content]
    secret: str = ""
    """The fingerprint of the brokers' secret that has encrypted the stored passwords. Only `trmq cluster backup` knows it."""

    @property
    def used(self) -> int:
        """The bytes of all files, without the holes of sparse files. A restore shows its progress against this total."""
        return sum(file.used for file in self.files.values())


class _Envelope(msgspec.Struct):
    """The outer object of `manifest.json`. `backup` is the encoded `Manifest`, and `sha256` is the checksum of exactly those bytes."""

    format: int
    sha256: str
    backup: msgspec.Raw


def encode_manifest(manifest: Manifest) -> bytes:
    text = msgspec.json.encode(manifest)
    return msgspec.json.encode(_Envelope(FORMAT, hashlib.sha256(text).hexdigest(), msgspec.Raw(text))) + b"\n"


def damaged(backup: Path, problem: str) -> CorruptRecord:
    return CorruptRecord(f"the backup {backup} is damaged, because {problem}: use another backup")


def read_manifest(backup: Path) -> Manifest:
    """Read and verify a backup's manifest. This does not check the files that it lists.

    Raises `ConfigError` if the folder is no backup, and `CorruptRecord` if it is unfinished or damaged.
    """
    if (backup / UNFINISHED).exists():
        raise CorruptRecord(f"the backup {backup} is not finished: use another backup, or run `trmq store backup` again")
    texts = [(backup / name).read_bytes() for name in (MANIFEST, SPARE_MANIFEST) if (backup / name).is_file()]
    if not texts:
        if (backup / FILES).is_dir():
            raise damaged(backup, f"{MANIFEST} is missing")
        raise ConfigError(
            f"{backup} has no {MANIFEST}: give a directory that `trmq store backup` has written, and then the new data directory"
        )
    return first_sound_manifest(texts, backup)


def first_sound_manifest(texts: Sequence[bytes], backup: Path) -> Manifest:
    """Decode the first sound one of a manifest's copies. Raises the error of `decode_manifest` for the last if there is none."""
    for text in texts[:-1]:
        with suppress(ConfigError, CorruptRecord):
            return decode_manifest(text, backup)
    return decode_manifest(texts[-1], backup)


def decode_manifest(text: bytes, backup: Path) -> Manifest:
    """Decode and verify the manifest of `backup`. Raises `ConfigError` for another format, and `CorruptRecord` if it is damaged."""
    try:
        envelope = msgspec.json.decode(text, type=_Envelope)
        if envelope.format != FORMAT:
            raise ConfigError(f"the backup {backup} has format {envelope.format}: restore it with the release of trmq that wrote it")
        if hashlib.sha256(envelope.backup).hexdigest() != envelope.sha256:
            raise damaged(backup, f"{MANIFEST} does not match its checksum")
        manifest = msgspec.json.decode(envelope.backup, type=Manifest)
    except ValueError as error:
        raise damaged(backup, f"{MANIFEST} cannot be read ({error})") from None
    # A restore writes to these paths, so none may lead out of the store.
    for path in manifest.files:
        if path.partition("/")[0] not in TOPS or ".." in PurePath(path).parts:
            raise damaged(backup, f"{path} does not belong in a data directory")
    return manifest

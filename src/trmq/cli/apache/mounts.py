"""Finds the store that a container's set-up has mounted. The images of RocketMQ differ in where they keep it."""

from __future__ import annotations

import os
from pathlib import Path

from trmq.common.store_layout import TOPICS

from .environment import HOME, java_property, user_home

IMAGE_STORES = "ROCKETMQ_IMAGE_STORES"
"""The variable in which the image lists those folders. Outside the image it is not set, and nothing here has an effect."""


def default_store() -> Path:
    """The store of a broker whose configuration names none.

    It is `store` in the home folder. Another image's folder takes its place if only that is mounted, and this user can write it. Many
    set-ups for Apache's image have such a mount without using it, so one that belongs to root must not stop the broker.
    """
    usual = user_home() / "store"
    if java_property(HOME) or is_mounted(usual) or os.path.exists(usual / TOPICS):
        return usual
    return next((store for store in _mounted_stores() if os.access(store, os.W_OK)), usual)


def loss_warning(store: Path) -> str | None:
    """The warning for a store that will be deleted with its container, or None."""
    if IMAGE_STORES not in os.environ or is_mounted(store):
        return None
    remedy = "mount a volume there"
    if mounted := _mounted_stores():
        remedy = f"to use the mounted {mounted[0]}, set storePathRootDir={mounted[0]}"
        if not os.access(mounted[0], os.W_OK):
            status = mounted[0].stat()
            remedy += f', and run the broker as its owner, in Compose with user: "{status.st_uid}:{status.st_gid}"'
    return f"the messages will be lost, because the data directory {store} is deleted with this container: {remedy}"


def is_mounted(folder: Path) -> bool:
    """Whether the folder lies outside the container's own file system. It need not exist yet."""
    real = Path(os.path.realpath(folder))
    return any(os.path.ismount(one) for one in (real, *real.parents) if one != one.parent)


def _mounted_stores() -> list[Path]:
    stores = [Path(name) for name in os.environ.get(IMAGE_STORES, "").split(":") if name]
    return [store for store in stores if os.path.isdir(store) and is_mounted(store)]

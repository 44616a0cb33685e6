"""The advice in errors about a store's files. Each remedy names a command, so that no operator edits or removes such a file by hand."""

NEW_COPY = (
    "if another broker is the master, run `trmq store resync STORE --master-too` (STORE is this broker's data directory; the master is "
    "not changed); otherwise run `trmq store restore` with a backup"
)
COPY_OR_GIVE_UP = f"{NEW_COPY}, or `trmq store give-up STORE` to discard the damaged records"


SEAL_OF = "seal:"
"""With the path of a table, this is the part for `forget` that makes an operator's edit of that table count."""


def forget(*parts: str) -> str:
    return f"run `trmq store forget STORE {' '.join(parts)}`"


def forget_table(path: str) -> str:
    """The advice to forget a table's file together with its `.bak`. A start would otherwise read that in its place."""
    return forget(f"{path}.bak", path)

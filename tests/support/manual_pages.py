"""Reads the sections of the manual, for the tests that run their examples."""

from __future__ import annotations

import re
from pathlib import Path

DOCS = Path(__file__).parents[2] / "docs"


def section(page: str, heading: str) -> str:
    """The text from the line `## heading` to the next heading of that level."""
    (text,) = [part for part in (DOCS / page).read_text(encoding="utf-8").split("\n## ") if part.startswith(f"{heading}\n")]
    return text


def python_of(page: str, heading: str) -> str:
    """The Python blocks of a section, as one program."""
    blocks = re.findall(r"```python\n(.*?)```", section(page, heading), re.DOTALL)
    assert blocks, f"{heading} in {page} has no example"
    return "\n".join(blocks)

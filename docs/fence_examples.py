"""An extension of Griffe, which reads the docstrings for the site. Without a fence, Markdown takes an example for a quotation."""

from __future__ import annotations

import re

import griffe

EXAMPLE = re.compile(r"(?m)^>>> .*(?:\n.+)*")
"""As in doctest, an empty line ends an example."""


class FenceExamples(griffe.Extension):
    def on_instance(self, *, obj: griffe.Object, **_: object) -> None:
        if obj.docstring is not None:
            obj.docstring.value = EXAMPLE.sub(r"```pycon\n\g<0>\n```", obj.docstring.value)

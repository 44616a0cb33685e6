"""The marker of the tests that docs/known-defects.md lists."""

from __future__ import annotations

import pytest


def known_defect(reason: str) -> pytest.MarkDecorator:
    """The test must fail with one `AssertionError`. Each nursery around it, also pytest-trio's, wraps that in an exception group."""
    one_failed_assert = pytest.RaisesGroup(AssertionError, allow_unwrapped=True, flatten_subgroups=True)
    return pytest.mark.xfail(strict=True, raises=one_failed_assert, reason=f"known defect: {reason}")

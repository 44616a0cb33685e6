"""Seeded bugs of filters."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq import kernel
from trmq.broker.features.pop.search import Search
from trmq.broker.services.clients import disputes, sql_filter, subscription
from trmq.broker.serving.handlers.consume import pull
from trmq.common.message_filter import Filter
from trmq.errors import RemoteProtocolError
from trmq.log import Pull
from trmq.log.reader import StoreReader
from trmq.sql92 import terms

ROLLOUT = ("a_filter_changes",)


def without_caches(patch: Patch) -> None:
    """Compiled filters outlive a test. The kernel is off, because these bugs are in the Python code."""
    patch.setattr(kernel, "compiled", False)
    for name in "_short", "_long":
        patch.setattr(sql_filter, name, lru_cache(sql_filter._compile))
    patch.setattr(subscription, "_remembered", subscription._read)


@bug("P-FIL-1")
def unknown_counts_as_false(patch: Patch) -> None:
    without_caches(patch)
    patch.setattr(terms, "negated", lambda term: term._replace(value=lambda properties: not term.value(properties)))


@bug("P-FIL-2")
def a_fraction_is_no_number(patch: Patch) -> None:
    without_caches(patch)
    patch.setitem(terms.READERS, int, lambda text: int(text) if text.isdecimal() else None)


@bug("P-FIL-2")
def a_pull_skips_the_record_at_its_limit(patch: Patch) -> None:
    sift = StoreReader._sift

    def skipping(*args: Any) -> Pull:
        read = sift(*args)
        return replace(read, next_offset=min(read.max_offset, read.next_offset + 1)) if read.effort >= 1 else read

    patch.setattr(StoreReader, "_sift", skipping)


@bug("P-FIL-3")
def a_bad_expression_selects_all(patch: Patch) -> None:
    def lenient(kind: str, expression: str) -> Filter | None:
        try:
            return sql_filter.sql_filter(kind, expression)
        except RemoteProtocolError:
            return None

    without_caches(patch)
    patch.setattr(subscription, "sql_filter", lenient)


@bug("P-FIL-4", stories=ROLLOUT)
def a_pull_skips_anothers_message(patch: Patch) -> None:
    patch.setattr(pull, "_in_contest", lambda broker, conn, header, own: own)


@bug("P-FIL-4", stories=ROLLOUT)
def a_pop_finishes_anothers_message(patch: Patch) -> None:
    rewrite(patch, Search, "_sort_new", "if wanted_by is not WantedBy.NOBODY]", "if wanted_by is WantedBy.READER]")


@bug("P-FIL-4", stories=ROLLOUT)
def no_claim_lingers(patch: Patch) -> None:
    patch.setattr(disputes, "LINGER_S", {})


@bug("P-FIL-4", stories=ROLLOUT)
def a_new_master_inherits_no_claim(patch: Patch) -> None:
    patch.setattr(disputes.Disputes, "_inherit", lambda self, name: None)

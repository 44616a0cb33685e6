"""A full disk tells the names of the consumer group and the topic that keep it full only to those who may see them."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.disk.filling import SMALL, add_files, fill
from simulated.broker.harness import running
from simulated.broker.secured import ROOT, SECURED, member, signing
from trmq.broker.services.access.policy import Entry, Policy
from trmq.broker.services.access.visibility import refusal_for
from trmq.metrics.broker.replication import problem_of
from trmq.wire.codes import ResponseCode
from trmq.wire.retention import UNNAMED_HOLDER, Holder


async def test_neither_the_probe_nor_another_tenants_refusal_names_the_forgotten_group(autojump_clock):
    async with running(**SECURED, **SMALL) as lab:
        root = await signing(lab, ROOT)
        stranger = await member(lab, "stranger", "Topic:T Pub", "Group:shop-* Sub")
        owner = await member(lab, "owner", "Topic:T Pub", "Topic:payroll-acme Pub", "Group:audit-* Sub")
        await root.send("T")
        await root.send("payroll-acme")
        await root.pull("payroll-acme", consumer_group="audit-acme")
        await root.commit("audit-acme", "payroll-acme", 0, 0)
        await add_files(root, 20, "payroll-acme")
        await fill(lab, 0.95)
        await trio.sleep(30)

        for client in root, owner:
            assert "`trmq group delete audit-acme --topic payroll-acme --yes`" in (await client.send("T")).remark
        refusal = await stranger.send("T")
        assert refusal.code == ResponseCode.SERVICE_NOT_AVAILABLE
        for text in refusal.remark, problem_of(lab.broker):
            assert UNNAMED_HOLDER in text
            assert "acme" not in text


@pytest.mark.parametrize(
    ("holder", "resources"),
    [
        (Holder("ns%acme", "g-acme"), ["Topic:ns%*", "Group:g-acme"]),
        (Holder("%RETRY%g-acme", "g-acme"), ["Group:g-acme"]),
        (Holder("%DLQ%g-acme"), ["Group:g-acme"]),
        (Holder("acme|x"), ["Topic:acme|x"]),
    ],
)
def test_each_kind_of_holder_is_named_only_with_a_right_on_each_name(holder, resources):
    def told(allowed: list[str]) -> str:
        return refusal_for(Policy(Entry(resource, ("Sub",), True) for resource in allowed), "127.0.0.1", "C", refusal)

    refusal = f"the disk is full; {holder}: {holder.remedy()}; or free some space"
    assert Holder.named_in(refusal) == holder
    assert told(resources) == refusal
    for missing in resources:
        assert told([one for one in resources if one != missing]) == f"the disk is full; {UNNAMED_HOLDER}; or free some space"

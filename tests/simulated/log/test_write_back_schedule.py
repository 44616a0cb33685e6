"""A costly write-back of the indexes is put off while little log is added. Nothing else waits for it."""

import attrs
import trio

from simulated.log.store_world import WIDE, Machine, put, serving
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.durability.flush_schedule import TIMED_REST_MAX_S

CONFIG = attrs.evolve(WIDE, sync_flush=True, write_back_bytes=2000)
INTERVAL_S = CONFIG.write_back_interval_s


async def send(service, body):
    put(service, "A", 0, body, KEYS="k")
    await service.flushed.reach(end := service.store.commit())
    return end


async def after_a_slow_write_back(machine, service):
    machine.disk.latency = 0.03
    end = await send(service, b"first")
    await trio.sleep(2 * INTERVAL_S)
    assert service.durability.indexed == end
    return end


def checksums(disk):
    return disk.head(checksum_path(0), 4096)


async def test_checksums_and_flush_mark_are_durable_although_the_write_back_is_put_off(autojump_clock):
    machine = Machine()
    async with serving(machine, CONFIG, close=False) as service:
        first = await after_a_slow_write_back(machine, service)
        before = checksums(machine.disk)
        end = await send(service, b"second")
        await trio.sleep(INTERVAL_S + 1)
        assert (service.durability.indexed, service.durable_flushed) == (first, end)
        assert checksums(machine.disk.clone().crash("power", kept="none")) == checksums(machine.disk) != before
        await trio.sleep(TIMED_REST_MAX_S)
        assert service.durability.indexed == end


async def test_enough_log_starts_a_write_back_that_was_put_off(autojump_clock):
    machine = Machine()
    async with serving(machine, CONFIG) as service:
        await after_a_slow_write_back(machine, service)
        end = await send(service, bytes(CONFIG.write_back_bytes))
        await trio.sleep(INTERVAL_S / 2)
        assert service.durability.indexed == end


async def test_a_shortage_of_descriptors_only_delays_the_sync_of_the_checksums(autojump_clock):
    machine = Machine()
    async with serving(machine, CONFIG) as service:
        first = await after_a_slow_write_back(machine, service)
        end = await send(service, b"second")
        machine.disk.handles = 0
        await trio.sleep(INTERVAL_S + 1)
        assert service.durable_flushed == first
        machine.disk.handles = None
        await trio.sleep(INTERVAL_S)
        assert (service.durability.indexed, service.durable_flushed) == (first, end)

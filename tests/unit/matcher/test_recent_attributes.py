"""Tests that a matcher's sample of recent attributes reaches a client that asks whether its filter can match."""

import asyncio
import struct

import msgpack
import pytest

from cluster.connection_point.subscribing.filter_checker import ANSWERED_AT_ONCE
from cluster.errors import RefusedError
from cluster.matcher.recent_attributes import (
    ALL,
    COUNTED_TOGETHER,
    HALF,
    PER_BATCH,
    PER_TICK,
    SMALL_BYTES,
    RecentAttributes,
)
from cluster.testing import LocalCluster


def sample(lately: RecentAttributes, publications: list[bytes]) -> None:
    lately.sample(struct.pack(f"<{len(publications)}I", *map(len, publications)), b"".join(publications))


def test_the_first_are_counted_and_of_later_batches_a_few() -> None:
    lately = RecentAttributes()
    some = [msgpack.packb({"n": n, "s": "x" * (n % 7)}) for n in range(ALL)]
    sample(lately, some)
    assert lately.seen().names == {"n": [0, 0, ALL, 0], "s": [0, 0, 0, ALL]}
    sample(lately, some)
    assert lately.seen().readings == ALL + PER_BATCH
    sample(lately, some[:3])
    assert lately.seen().readings == ALL + PER_BATCH + 3
    deep = b"\x81\xa1n" + b"\x91" * 100_000 + b"\xc0"
    sample(lately, [b"\xc1", deep, some[0][:-1], some[0]])
    assert lately.seen().readings == ALL + PER_BATCH + 4


def test_after_the_first_publications_only_a_few_are_sampled_per_tick() -> None:
    lately = RecentAttributes()
    for _ in range(ALL + PER_TICK):
        if lately.is_due:
            sample(lately, [msgpack.packb({"n": 1})])
    assert (lately.is_due, lately.seen().readings) == (False, ALL + 1)
    lately.tick()
    assert lately.is_due


def test_small_batches_are_decoded_together_and_a_large_one_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    decoded: list[bytes] = []
    monkeypatch.setattr("cluster.matcher.recent_attributes._decode", lambda data: decoded.append(data) or {})
    lately, counts = RecentAttributes(), []
    for _ in range(COUNTED_TOGETHER):
        sample(lately, [msgpack.packb({"n": 1})])
        counts.append(len(decoded))
    assert counts == [0] * (COUNTED_TOGETHER - 1) + [COUNTED_TOGETHER]
    sample(lately, [msgpack.packb({"s": "x" * SMALL_BYTES})])
    assert len(decoded) == COUNTED_TOGETHER + 1


def test_old_entries_expire() -> None:
    lately = RecentAttributes()
    sample(lately, [msgpack.packb({"old": 1})])
    for _ in range(2 * HALF):
        sample(lately, [msgpack.packb({"new": 1})])
    assert lately.seen().names.keys() == {"new"}
    assert HALF <= lately.seen().readings <= 2 * HALF


@pytest.mark.full
def test_a_client_learns_whether_its_filter_can_match() -> None:
    async def main() -> None:
        async with (
            LocalCluster(matchers=2, connection_points=2) as cluster,
            cluster.connect("lab") as lab,
            cluster.connect("roof", connection_point=1) as roof,
        ):
            misspelt, text, fine = [await lab.subscribe(one) for one in ("n02 > 40", "no2 > 40", "exists no2")]
            fit = await misspelt.fit()
            assert (fit.possible, fit.readings) == (True, 0)
            await roof.publish_many({"no2": "41,5"} for _ in range(410))
            while not (fit := await misspelt.fit()).readings:
                await asyncio.sleep(0.01)  # the connection point's sample may be a second old
            assert str(fit) == "of 410 readings none has n02. Did you mean no2?"
            assert str(await text.fit()) == "no2 is text in all of 410 readings, and the filter asks for a number"
            assert (await fine.fit()).possible
            many = await asyncio.gather(*(misspelt.fit() for _ in range(3 * ANSWERED_AT_ONCE)))
            assert not any(one.possible for one in many)
            await fine.close()
            with pytest.raises(RefusedError, match="subscription 2 is not open"):
                await fine.fit()

    asyncio.run(main())

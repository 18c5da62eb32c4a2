"""Tests of publish permissions on the real state machines: attributes set by roles, refusals and disconnects."""

import asyncio
from typing import Any

import msgspec
import pytest

from cluster.client import Client
from cluster.config import Config, Flow, OutputSettings
from cluster.errors import RejectedError
from cluster.messages import CONNECTION_POINT, EXIT_POINT, Acknowledge, Instruction, Peer, Publications, Send
from cluster.testing import LocalCluster
from tests.support.cluster.contents import unmarked
from tests.support.cluster.faults import cut, gauge
from tests.support.conversation import simulated
from tests.support.waiting import until

ONLY_AIR = r'^permission: this user publishes only kind == "air"$'
QUICK: dict[str, Any] = {"backoff_s": (0.0, 0.01)}


def users(publish: str = 'kind == "air"') -> dict[str, Any]:
    sensor = {"publish": publish, "set": {"station": "{user}"}}
    roles = {"operator": {"publish": "all", "receive": "all"}, "sensor": sensor}
    return {"roles": roles, "users": {"operator": {"role": "operator"}, "pza": {"role": "sensor"}}}


def operator(local: LocalCluster) -> Client:
    return local.connect("operator", user="operator", **QUICK)


def sensor(local: LocalCluster, **options: Any) -> Client:
    return local.connect("pza", user="pza", **(QUICK | options))


@simulated
async def test_what_the_role_sets_is_everywhere_and_all_else_is_as_it_was_sent() -> None:
    attributes = {f"a{number}": number for number in range(12)}
    attributes |= {"kind": "air", "station": "forged", "big": 2**64 - 1, "small": -(2**63), "share": 0.1}
    config = Config(output=OutputSettings(path="out"))
    async with LocalCluster(users=users(), config=config) as local, operator(local) as reader, sensor(local) as client:
        live = await reader.subscribe('station == "pza"')
        await client.publish(attributes, valid_for=60, ack="stored")
        late = await reader.subscribe('station == "pza"', initial="valid")
        expected = attributes | {"station": "pza"}
        for subscription in (live, late):
            got = (await anext(subscription)).attributes
            assert got == expected
            assert {name: type(value) for name, value in got.items()} == {
                name: type(value) for name, value in expected.items()
            }
        rows = [row for slot in local._assembly.matched_disk.slots.values() for row in slot.rows]
        assert [msgspec.msgpack.decode(unmarked(row.payload)) for row in rows] == [expected]


@simulated
async def test_a_refused_publication_keeps_its_place_and_goes_nowhere() -> None:
    config = Config(output=OutputSettings(path="out", all=True))
    async with LocalCluster(users=users(), config=config) as local, operator(local) as reader, sensor(local) as client:
        everything = await reader.subscribe("n > 0")
        assert await client.publish({"kind": "air", "n": 1}) == 1
        for number, attributes in enumerate(({"kind": "noise", "n": 2}, {"n": 3}), 2):
            with pytest.raises(RejectedError, match=ONLY_AIR) as refused:
                await client.publish(attributes, valid_for=60, ack="stored")
            assert refused.value.sequence == number
        await client.publish({"kind": "noise", "n": 4}, ack="none")
        with pytest.raises(RejectedError, match=ONLY_AIR.removesuffix("$") + r" \(row 1; the other 2 rows"):
            await client.publish_many([{"kind": "air", "n": 5}, {"kind": "noise", "n": 6}, {"kind": "air", "n": 7}])
        assert await client.publish({"kind": "air", "n": 8}) == 8
        assert [one.attributes["n"] for one in [await anext(everything) for _ in range(4)]] == [1, 5, 7, 8]
        assert client.rejected == 4
        names = ("accepted", "outcome_unmatched", "outcome_matched", "outcome_rejected", "in_flight", "refused_publish")
        assert [gauge(local, name) for name in names] == [8, 0, 4, 4, 0, 4]
        assert gauge(local, "valid_publications") == 0
        rows = [row for slot in local._assembly.matched_disk.slots.values() for row in slot.rows]
        assert [row.sequence for row in rows] == [1, 5, 7, 8]


@simulated
async def test_a_user_who_may_publish_nothing_is_notified() -> None:
    async with LocalCluster(users=users("none")) as local, sensor(local) as client:
        with pytest.raises(RejectedError, match=r"^permission: this user publishes nothing$"):
            await client.publish({"kind": "air"})


@simulated
async def test_what_the_role_adds_does_not_count_as_the_client_s() -> None:
    """The client repeatedly fills its byte window, while the role's attributes make each publication larger."""
    config = Config(flow=Flow(publish_window_bytes=2000, publish_floor_bytes=1000))
    async with LocalCluster(users=users(), config=config) as local, sensor(local) as client:
        for _ in range(20):
            await client.publish_many([{"kind": "air", "n": number} for number in range(200)], ack="none")
        await client.publish({"kind": "air"})
        assert (client.rejected, client.reconnections) == (0, 0)
        assert gauge(local, "unacknowledged_bytes") == 0


class Lost:
    """Drops messages of one type sent by one kind of slice, until `end` is called."""

    def __init__(self, local: LocalCluster, layer: str, kind: type) -> None:
        self.count = 0
        self._assembly = local._assembly

        def instruct(peer: Peer, instructions: list[Instruction]) -> list[Instruction]:
            kept = [
                one
                for one in instructions
                if not (peer.layer == layer and isinstance(one, Send) and isinstance(one.message, kind))
            ]
            self.count += len(instructions) - len(kept)
            return kept

        local._assembly.instruct = instruct

    def end(self) -> None:
        self._assembly.instruct = lambda _, instructions: instructions


@simulated
async def test_what_was_taken_before_the_right_was_lost_stands_though_it_is_sent_again() -> None:
    async with LocalCluster(users=users()) as local, operator(local) as reader, sensor(local) as client:
        everything = await reader.subscribe("n > 0")
        lost = Lost(local, EXIT_POINT, Acknowledge)
        publishing = asyncio.create_task(client.publish({"kind": "air", "n": 1}, valid_for=60))
        assert (await anext(everything)).attributes["n"] == 1
        await until(lambda: lost.count > 0)
        await local.change_users(users('kind == "noise"'))
        lost.end()
        cut(local, client)
        assert await publishing == 1
        with pytest.raises(RejectedError, match="publishes only"):
            await client.publish({"kind": "air", "n": 2})
        await client.publish({"kind": "noise", "n": 3})
        assert (await anext(everything)).attributes["n"] == 3
        assert gauge(local, "valid_publications") == 1


@simulated
async def test_what_had_not_got_in_before_the_right_was_lost_is_refused() -> None:
    async with LocalCluster(users=users()) as local, operator(local) as reader, sensor(local) as client:
        everything = await reader.subscribe("n > 0")
        lost = Lost(local, CONNECTION_POINT, Publications)
        publishing = asyncio.create_task(client.publish({"kind": "air", "n": 1}))
        await until(lambda: lost.count > 0)
        await local.change_users(users('kind == "noise"'))
        lost.end()
        cut(local, client)
        with pytest.raises(RejectedError, match="publishes only"):
            await publishing
        await client.publish({"kind": "noise", "n": 2})
        assert (await anext(everything)).attributes["n"] == 2

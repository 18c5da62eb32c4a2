"""Rule state migrates with a non-durable client when its connection point is removed."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest

from cluster.connection_point import channel
from cluster.messages import (
    COORDINATOR_PEER,
    EXIT_POINT,
    AboutHandover,
    Acknowledge,
    Peer,
    PrepareMove,
    Received,
    Recover,
    TransferSession,
)
from cluster.messages.handover import CancelMove, MemoryCut, SdkOffer
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.cluster.durable import LEAVER, OTHER, QUICK, Tap, publish
from tests.support.cluster.faults import (
    crash_slice,
    gauge,
    machine_of,
)
from tests.support.cluster.peer import relayed
from tests.support.cluster.views import view
from tests.support.conversation import simulated
from tests.support.waiting import until
from tests.unit.connection_point.durable.rules_support import SUM, TWO, totals
from tests.unit.connection_point.rules.rules_support import KNOWING, edge_with


@asynccontextmanager
async def summing(config=TWO, initial="valid"):
    """Yield a cluster, a publisher and a sum subscription on the connection point to be removed.

    The sum covers a retained 1 and a live 2; `initial="none"` excludes the retained value.
    """
    async with (
        LocalCluster(config=config) as local,
        local.connect("p") as publisher,
        local.connect("lab", connection_point=1, **QUICK) as client,
    ):
        await publisher.publish({"n": 1}, valid_for=60)
        summed = await client.subscribe(SUM, initial=initial)
        await publish(publisher, 2)
        expected = [1, 3] if initial == "valid" else [2]
        assert await totals(summed, len(expected)) == expected
        yield local, publisher, summed


@pytest.mark.parametrize("lost", [None, PrepareMove, TransferSession, AboutHandover])
@simulated
async def test_a_sum_continues_and_retained_messages_are_not_processed_again(lost, monkeypatch) -> None:
    monkeypatch.setattr(channel, "RETRANSMIT_MS", 10)
    async with summing() as (local, publisher, summed):
        Tap(local).at[lost] = lambda: False
        await local.admin.scale(connection_points=1)
        await publish(publisher, 4)
        one = await anext(summed)
        assert (one.number, one.attributes) == (3, {"total": 7})


@simulated
async def test_a_retained_reading_is_not_added_again_when_it_is_retransmitted_after_the_move() -> None:
    async with (
        LocalCluster(config=TWO) as local,
        local.connect("p", connection_point=0) as publisher,
        local.connect("lab", connection_point=1, **QUICK) as client,
    ):
        witness = await client.subscribe("exists n")
        put = local._assembly._put
        local._assembly._put = lambda *sent: None if isinstance(sent[2], Acknowledge) else put(*sent)
        unacknowledged = asyncio.ensure_future(publisher.publish({"n": 1}, valid_for=60))
        await anext(witness)
        await witness.close()
        summed = await client.subscribe(SUM, initial="valid")
        assert await totals(summed, 1) == [1]
        await local.admin.scale(connection_points=1)
        local._assembly._put = put
        crash_slice(local, Peer(EXIT_POINT, 0))
        await unacknowledged
        await publish(publisher, 4)
        assert await totals(summed, 1) == [5]


@pytest.mark.parametrize(("initial", "expected"), [("valid", ["restarted", 1, 5]), ("none", ["restarted", 4])])
@simulated
async def test_a_former_connection_that_breaks_restarts_the_rule_with_retained_messages_if_asked(
    initial, expected
) -> None:
    async with summing(initial=initial) as (local, publisher, summed):
        (former,) = [socket for (peer, _), socket in local._sockets.items() if peer == LEAVER]
        former.arrive = lambda data, arrive=former.arrive: None if b"moved" in data else arrive(data)
        await local.admin.scale(connection_points=1)
        await publish(publisher, 4)
        assert await totals(summed, len(expected)) == expected


@simulated
async def test_a_backlog_that_overflows_restarts_the_rule(monkeypatch) -> None:
    config = msgspec.structs.replace(TWO, folding=msgspec.structs.replace(TWO.folding, client_bytes=5000))
    monkeypatch.setattr(channel, "RETRANSMIT_MS", 1 << 60)
    async with summing(config) as (local, publisher, summed):
        tap = Tap(local)
        tap.at[TransferSession] = lambda: False
        await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: not tap.at)
        await publish(publisher, *[1] * 50)
        assert machine_of(local, OTHER).parts.rule_runner.budgets.backlogs.size <= 5000
        for stream in machine_of(local, LEAVER).parts.channel._streams.values():
            stream.retransmit_ms = 0
        assert await totals(summed, 1) == ["restarted"]
        assert gauge(local, "fold_restarts") == 1


@pytest.mark.parametrize(
    ("client_id", "instance", "word"),
    [
        (KNOWING.client_id, KNOWING.instance, "held"),
        ("other", KNOWING.instance, "refused"),
        (KNOWING.client_id, 12345, "refused"),
    ],
)
def test_a_state_is_taken_from_the_same_client_alone(client_id, instance, word) -> None:
    edge, _ = edge_with(msgspec.structs.replace(KNOWING, moving=True))
    parts, cut = edge.machine.parts, MemoryCut([], [], None, b"abc")
    session = parts.table.by_client_id[KNOWING.client_id]
    parts.memory_receiver.offered(0, 7, client_id, SdkOffer(session.key, instance))
    parts.memory_receiver.transferred(0, 7, client_id, cut)
    assert session.arrival.cut == (cut if word == "held" else None)
    edge.drain()
    assert relayed(edge.to_peers()) == [AboutHandover(7, client_id, word), AboutHandover(7, client_id, "taken")]


@pytest.mark.parametrize("steps", ["recover offer", "recover cancel", "offer recover cancel"])
def test_a_recovery_makes_the_client_open_another_successor(steps) -> None:
    edge, connection = edge_with(msgspec.structs.replace(KNOWING, moving=True))
    client_id, receiver, after = KNOWING.client_id, edge.machine.parts.memory_receiver, view(3)
    offer = SdkOffer(edge.machine.parts.table.by_client_id[client_id].key, KNOWING.instance)
    actions = {
        "offer": lambda: receiver.offered(0, 7, client_id, offer),
        "recover": lambda: edge.feed(Received(COORDINATOR_PEER, Recover(3, list(after.members), after.owners, []))),
        "cancel": lambda: receiver.cancelled(0, CancelMove(7, client_id)),
    }
    for step in steps.split():
        actions[step]()
        edge.drain()
    assert edge.bye(connection) == frames.Bye("moved", frames.MOVE_RESTARTS)


@pytest.mark.parametrize("successor", [-1, 2**63, 2**64 - 1])
def test_a_successor_that_cannot_be_holds_nobody_up(successor) -> None:
    edge, connection = edge_with(KNOWING)
    parts = edge.machine.parts
    edge.subscribe(connection, 1, SUM)
    edge.say(connection, frames.MoveOver(True))
    parts.client_departure.ask(parts.table.by_client_id[KNOWING.client_id], [])
    edge.say(connection, frames.Moved(successor))
    assert [(one.receiver, one.step.name) for one in parts.handovers.pending.values()] == [(None, "HELD")]

"""The client logs lost and restored connections and sessions when no caller is waiting on it."""

import asyncio
import re

import pytest

from cluster.client.address import ProtocolFactory
from cluster.client.core.protocol import ClientProtocol
from cluster.client.notices import MOVE_S, Notices
from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.clients.scripted_broker import Broker, run
from tests.support.conversation import simulated
from tests.support.waiting import until


def test_a_lost_connection_is_reported_once_and_so_is_the_reconnect(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        broker = Broker()
        async with broker.client(client_id="lab") as client:
            await client.subscribe("a > 1")
            broker.refuse_attempts = 5
            broker.link.cut()
            await until(lambda: client.reconnections == 1)
            assert len(caplog.messages) == 3
            broker.link.send(frames.Bye("slow", "nothing consumed"))
            await until(lambda: client.reconnections == 2)

    run(main)
    lost, failed, back, slow, again = caplog.messages
    assert failed == "lab: cannot connect: nobody listens; still trying"
    assert lost == "lab: connection lost: cut; trying to connect again"
    assert re.fullmatch(r"lab: connected again after \d+\.\d s; what others published in between is missed", back)
    assert slow == "lab: connection lost: slow: nothing consumed; trying to connect again"
    assert again.startswith("lab: connected again after ")


@pytest.mark.parametrize("reconnect", [True, "migrate"])
@pytest.mark.parametrize("end", ["cut", "slow", "moved"])
@pytest.mark.parametrize("reached", [frames.Hello, frames.Subscribe, frames.Moved])
def test_only_a_completed_migration_reports_no_gap(caplog, reached, end, reconnect):
    is_complete = (reached, end) == (frames.Moved, "moved")

    async def main():
        broker = Broker()
        async with broker.client(resolve=lambda _: broker.connector, reconnect=reconnect) as client:
            subscription = await client.subscribe("a > 1")
            broker.behaviour.welcome = reached is not frames.Hello
            broker.behaviour.answer = reached is frames.Moved
            old = broker.link
            old.send(frames.Move(["elsewhere:1"]))
            await until(lambda: broker.link is not old and (broker.link.of(reached) or old.of(frames.Moved)))
            if end == "cut":
                old.cut()
            else:
                old.send(frames.Bye(end, ""))
            await broker.settle()
            if reached is frames.Hello:
                broker.link.welcome()
                await broker.settle()
            if is_complete:
                assert (caplog.messages, client.closed) == ([], False)
            elif reconnect == "migrate":
                with pytest.raises(ConnectionLostError, match="during a migration"):
                    await anext(subscription)
            else:
                lost, *later = caplog.messages
                assert lost == "lab: connection lost during a migration; notifications may be missed"
                assert ["connected again" in one for one in later] == ([True] if reached is frames.Hello else [])

    run(main)


def test_who_only_publishes_misses_nothing_and_a_goodbye_is_no_loss(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        broker = Broker()
        async with broker.client(client_id="roof") as client:
            broker.link.cut()
            await until(lambda: client.reconnections == 1)

    run(main)
    assert len(caplog.messages) == 2
    assert re.fullmatch(r"roof: connected again after \d+\.\d s", caplog.messages[1])


def test_a_move_is_no_loss(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster(connection_points=2) as cluster, cluster.connect("lab", connection_point=1) as client:
            await client.subscribe("a > 1")
            await cluster.admin.scale(connection_points=1)
            await until(lambda: client.reconnections)
            await client.publish({"a": 2})

    asyncio.run(main())
    assert caplog.messages == []


def test_a_durable_session_that_had_ended_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with LocalCluster() as cluster, cluster.connect("lab", durable=True, backoff_s=(0.01, 0.01)) as client:
            await client.subscribe("a > 1")
            (connector,) = client._connection._connectors
            session_ended = asyncio.Event()

            async def connect_later(factory: ProtocolFactory) -> asyncio.Transport:
                await session_ended.wait()
                return await connector(factory)

            client._connection._connectors = [connect_later]
            assert client._channel.link is not None
            client._channel.link.end("cut")
            async with cluster.connect("lab", durable=True) as other:
                await other.close(end_session=True)
            session_ended.set()
            await until(lambda: client.sessions_lost or client.closed)

    asyncio.run(main())
    assert "lab: the durable session has ended, and its queued notifications are lost" in caplog.messages


@pytest.mark.parametrize(("away_s", "resumed", "warnings"), [(1, True, 0), (1, False, 1), (MOVE_S + 1, True, 2)])
@simulated
async def test_a_planned_move_warns_only_if_it_is_slow_or_loses_the_session(caplog, away_s, resumed, warnings):
    notices = Notices(ClientProtocol("sink", 1, receive_window=1))
    notices.lost(f"unavailable: {frames.SESSION_MOVES}", reconnect=True)
    await asyncio.sleep(away_s)
    notices.not_connected("unavailable: where the durable session lives is not known yet")
    notices.opened(resumed, has_streams=True)
    assert len(caplog.messages) == warnings

"""Calls of the blocking client that need no answer do not wait for its event loop, and keep their guarantees."""

import concurrent.futures
import contextlib
import random
import threading
from unittest import mock

import pytest

from cluster import connect_sync
from cluster.client import calls
from cluster.errors import ConnectionLostError, RefusedError, RejectedError, SessionError
from cluster.testing import LocalCluster
from cluster.wire import frames
from tests.support.clients.scripted_broker import Behaviour
from tests.support.clients.server import serving
from tests.support.waiting import WAIT_LIMIT_S, wait_for
from tests.unit.client.blocking_support import blocking_program
from tests.unit.client.groups_support import GROUP, assert_in_order, drain, numbers


def fail_to_wait(coroutine):
    coroutine.close()
    raise AssertionError("the call waits")


@contextlib.contextmanager
def stalled(client):
    """Block the client's event loop, fail each call that would wait for it, and yield the mock of its wake-ups."""
    thread, entered, released = client._thread, threading.Event(), threading.Event()
    thread._loop.call_soon_threadsafe(lambda: (entered.set(), released.wait()))
    try:
        assert entered.wait(WAIT_LIMIT_S)
        with (
            mock.patch.object(thread, "submit", side_effect=fail_to_wait),
            mock.patch.object(thread._loop, "call_soon_threadsafe", wraps=thread._loop.call_soon_threadsafe) as wake,
        ):
            yield wake
    finally:
        released.set()


def test_a_burst_of_publications_is_one_wake_up_and_one_frame():
    with serving() as server, connect_sync(server.url) as client:
        client.publish({"n": 0})
        with stalled(client) as wake:
            assert [client.publish({"n": n}, ack="none") for n in range(1, 200)] == list(range(2, 201))
            with pytest.raises(RejectedError, match="'n' is nan"):
                client.publish({"n": float("nan")}, ack="none")
            assert client.publish({"n": 200}, ack="none", valid_for="1m", key="k") == 201
            assert (wake.call_count, client.unacknowledged) == (1, 200)
        server.until(lambda: server.broker.link.upto == 201)
        assert server.broker.link.publications() == [(n + 1, {"n": n}) for n in range(201)]
        assert [one.keys for one in server.broker.link.of(frames.Publish)] == [[], [], ["k"]]


def test_threads_with_mixed_levels_keep_their_order_and_numbers_across_reconnects_and_a_close():
    def work(thread):
        levels = random.Random(thread).choices(["none", "matched"], [20, 1], k=400)
        sent = {}
        for n, level in enumerate(levels):
            sent[client.publish({"thread": thread, "n": n}, ack=level)] = {"thread": thread, "n": n}
            if thread == 0 and n % 150 == 149:
                server.call(server.broker.link.cut)
        assert list(sent) == sorted(sent)
        return sent

    with serving(Behaviour(window=50)) as server, concurrent.futures.ThreadPoolExecutor() as pool:
        with connect_sync(server.url, backoff_s=(0, 0)) as client:
            sent = {sequence: one for part in pool.map(work, range(4)) for sequence, one in part.items()}
        assert sorted(sent) == list(range(1, 1601))
        assert dict(one for link in server.broker.links for one in link.publications()) == sent


@pytest.mark.parametrize("limit", [{"window": 5}, {"window_bytes": 5 * 4}])
def test_a_full_window_blocks_the_caller_and_the_end_of_the_client_is_reported(limit, caplog):
    with serving(Behaviour(acknowledge=False, **limit)) as server, connect_sync(server.url) as client:
        assert [client.publish({"n": n}, ack="none") for n in range(5)] == [1, 2, 3, 4, 5]
        with pytest.raises(TimeoutError):
            client.publish({"n": 5}, ack="none", timeout_s=0.01)
        server.until(lambda: server.broker.link.upto == 5)
        server.call(server.broker.link.acknowledge, 3)
        assert client.publish({"n": 6}, ack="none") == 6
        server.call(server.broker.link.send, frames.Bye("taken_over", "by another"))
        wait_for(lambda: client.closed, "the client is still open")
        with pytest.raises(ConnectionLostError, match="by another"):
            client.publish({"n": 7}, ack="none")
    assert "3 publications with ack='none' are unconfirmed" in caplog.text


def test_a_source_publishes_and_withholds_without_waiting():
    with LocalCluster() as local, connect_sync(local.url) as client, connect_sync(local.url) as reader:
        stream = reader.subscribe("station == 1")
        wanted, unwanted = (client.advertise(station=station, no2=float) for station in (1, 2))
        wait_for(lambda: not unwanted.wanted, "the source is wanted")
        with stalled(client):
            assert (wanted.publish(no2=1.0, ack="none"), unwanted.publish(no2=2.0)) == (1, None)
            assert (wanted.wanted, unwanted.wanted, unwanted.withheld) == (True, False, 1)
            with pytest.raises(RejectedError, match="the source announced"):
                wanted.publish(no2="high", ack="none")
        assert stream.get(WAIT_LIMIT_S).attributes == {"station": 1, "no2": 1.0}
        wanted.close()
        with pytest.raises(RefusedError, match="the source is closed"):
            wanted.publish(no2=1.0, ack="none")


def test_a_burst_of_acknowledgements_is_one_wake_up_and_survives_a_close(monkeypatch):
    monkeypatch.setattr(calls, "POSTED_MAX", 20)
    options = {"client_id": "lab", "durable": True, "manual_ack": True}
    with LocalCluster() as local:
        with connect_sync(local.url, **options) as client:
            stream, taken = client.subscribe("n >= 0"), []
            client.publish_many({"n": n} for n in range(21))
            while len(taken) < 21:
                taken += stream.take(timeout_s=WAIT_LIMIT_S)
            client.conditions()  # the event loop has then run the posted calls
            with stalled(client) as wake:
                with pytest.raises(ValueError, match="delay is -1"):
                    client.refuse(taken[0], -1)
                with pytest.raises(TypeError, match="reason is a KeyError"):
                    client.reject(taken[1], KeyError())
                client.refuse(taken[0])
                client.reject(taken[1], "bad")
                for one in taken[2:20]:
                    client.ack(one)
                assert wake.call_count == 1
                with pytest.raises(AssertionError, match="the call waits"):
                    client.ack(taken[20])  # the queue is full
        with pytest.raises(ConnectionLostError):
            client.ack(taken[20])
        with connect_sync(local.url, **options) as client:
            stream = client.subscribe("n >= 0")
            assert numbers([stream.get(WAIT_LIMIT_S), stream.get(WAIT_LIMIT_S)]) == [0, 20]


def test_an_acknowledgement_reports_a_lost_session():
    with blocking_program() as program, program.connect(durable=True, manual_ack=True) as client:
        stream = client.subscribe("n >= 0")
        program.run(program.publish(1))
        notification = stream.get()
        program.run(program.local.admin.delete_session("lab"))
        program.work(2)
        with pytest.raises(SessionError, match="has ended"):
            client.ack(notification)


# Members of a worker group


@contextlib.contextmanager
def member_with_backlog(program, count, **options):
    with program.connect(None) as client, client.subscribe("n >= 0", **GROUP | options) as stream:
        program.run(client._client.publish_many({"n": n, "truck": f"T{n % 20}"} for n in range(count)))
        program.work(1)
        yield client, stream


def rest_of_group(program):
    with program.connect(None) as client, client.subscribe("n >= 0", **GROUP) as stream:
        return program.run(drain(stream._stream, quiet_s=3))


@pytest.mark.parametrize("manual_ack", [False, True])
def test_a_member_reads_without_waiting_and_acknowledges_only_what_is_finished(manual_ack):
    with blocking_program() as program:
        with member_with_backlog(program, 200, manual_ack=manual_ack) as (client, stream):
            got = [stream.get()]
            with mock.patch.object(program, "wait", side_effect=fail_to_wait):
                got += [stream.get() for _ in range(99)]
            assert stream.pending == 100
            assert len({one._positions for one in got[:4]}) == 4, "the partitions take turns"
            if manual_ack:
                client.ack(got[-2], upto=True)
        assert_in_order(got)
        assert numbers([*got[:-1], *rest_of_group(program)]) == list(range(200))


def test_a_refusal_is_not_overtaken_by_the_next_reads():
    with blocking_program() as program, member_with_backlog(program, 20) as (client, stream):
        stream.get()
        refused = stream.get()
        client.refuse(refused)
        others = [stream.get() for _ in range(18)]
        again = stream.get(timeout_s=5)
        assert (again.attributes, again.redelivered) == (refused.attributes, True)
        assert refused.attributes not in [one.attributes for one in others]


def test_a_member_holds_no_partition_for_what_it_has_not_returned():
    with blocking_program() as program, member_with_backlog(program, 200) as (_, stream):
        got = [stream.get() for _ in range(10)]
        with program.connect(None) as other, other.subscribe("n >= 0", **GROUP) as second:
            moved = program.run(drain(second._stream, quiet_s=3))
            assert moved, "only the partition of the unfinished notification has to wait"
            with contextlib.suppress(TimeoutError):
                while True:
                    got.append(stream.get(timeout_s=3))
            moved += program.run(drain(second._stream, quiet_s=3))
        assert numbers([*got, *moved]) == list(range(200))
        assert_in_order([*got, *moved])


def test_a_member_returns_nothing_once_its_lease_has_ended():
    with blocking_program() as program, member_with_backlog(program, 20) as (_, stream):
        stream.get()
        program.loop._clock.now += 11  # as if the process had been suspended
        with pytest.raises(TimeoutError):
            stream.get(timeout_s=0)

"""Which client reads are batched, and which reach the state machine immediately."""

import asyncio
from itertools import count
from types import SimpleNamespace

import pytest

from actors.broker.listener.gathering import (
    BACKLOG_PAUSE_US,
    BACKLOG_US,
    BEHIND_PAUSE_US,
    COSTLY_BATCH_US,
    MANY_READS,
    SHARED_PERIOD_US,
    SMALL_BYTES,
    TURN_BYTES,
    TURN_READS,
    TURN_US,
    Gathering,
    Pace,
)
from cluster.connection_point.endpoints.backlog import CLIENT_BYTES, QUIET_US
from cluster.messages import ClientBytes, ClientReads
from cluster.wire.codec import encode_frame
from cluster.wire.frames import Consumed, Pong
from tests.support.cluster.connection_point import publish
from tests.support.conversation import simulated

NOW_US = 10_000_000


async def busy(wait_ms=1):
    """Return a read batcher with 400 clients, the last of which have just sent data, and its list of events."""
    events = []
    gathering = Gathering(events.append, lambda *_: None)
    gathering.wait_ms = wait_ms
    for number in range(400):
        gathering.take(ClientBytes(number, b"login", 0))
    for number in range(399 - MANY_READS, 400):
        gathering.take(ClientBytes(number, b"reading", NOW_US))
    await asyncio.sleep(0.002)  # the loop runs timers in the order of their times
    events.clear()
    return gathering, events


@simulated
async def test_sporadic_reads_come_as_a_batch_when_their_time_is_over():
    gathering, events = await busy()
    reads = [ClientBytes(number, b"reading", NOW_US) for number in range(3)]
    for read in reads:
        gathering.take(read)
    assert not events
    await asyncio.sleep(0.002)
    assert events == [ClientReads(reads)]


@simulated
async def test_a_burst_is_read_without_waiting_one_batch_per_turn():
    gathering, events = await busy()
    gathering.wait_ms = 100_000
    reads = [ClientBytes(number, b"reading", NOW_US) for number in range(TURN_READS + 2)]
    for read in reads:
        gathering.take(read)
    await asyncio.sleep(0)
    assert events == [ClientReads(reads[:-2])]
    await asyncio.sleep(0)
    assert events[1:] == [ClientReads(reads[-2:])]


@simulated
async def test_behind_a_backlog_a_clients_reads_are_joined_and_turns_are_bounded_in_bytes():
    gathering, events = await busy()
    for data in (b"a" * 100, b"b" * 100):
        for number in range(300):
            gathering.take(ClientBytes(number, data, NOW_US))
    assert not events
    for _ in range(2):
        await asyncio.sleep(0)
    joined = [ClientBytes(number, b"a" * 100 + b"b" * 100, NOW_US) for number in range(300)]
    assert events == [ClientReads(joined[: TURN_BYTES // 200]), ClientReads(joined[TURN_BYTES // 200 :])]


@pytest.mark.parametrize(
    ("wait_ms", "read"),
    [
        pytest.param(1, ClientBytes(0, bytes(SMALL_BYTES + 1), NOW_US), id="large"),
        pytest.param(1, ClientBytes(399, b"next", NOW_US + 5000), id="soon after its last"),
        pytest.param(1, ClientBytes(0, b"\x40\2\0\1" * 50, NOW_US), id="many PUBACKs"),
        pytest.param(1, ClientBytes(400, b"login", NOW_US), id="its first"),
        pytest.param(1, ClientBytes(0, b"reading", NOW_US + 200_000), id="quiet again"),
        pytest.param(1, ClientBytes(0, b"reading", NOW_US - 1_000_000), id="the clock was set back"),
        pytest.param(0, ClientBytes(0, b"reading", NOW_US), id="switched off"),
    ],
)
@simulated
async def test_other_reads_do_not_wait(wait_ms, read):
    gathering, events = await busy(wait_ms)
    gathering.take(read)
    assert events == [read]


@simulated
async def test_only_the_first_puback_after_a_delayed_read_waits():
    gathering, _ = await busy()
    assert [gathering.take(ClientBytes(399, b"\x40\2\0\1", NOW_US + 5000)) for _ in range(2)] == [True, False]


@pytest.mark.parametrize(
    ("pace", "pubacks", "awaited", "is_held"),
    [
        (Pace.SATURATED, 12, {}, True),
        (Pace.NORMAL, 12, {}, False),
        (Pace.SATURATED, 12, {0: None}, False),
        (Pace.SATURATED, 2, {}, False),
        (Pace.SATURATED, 41, {}, False),
    ],
)
@simulated
async def test_a_saturated_process_reads_a_subscribers_pubacks_with_its_round(pace, pubacks, awaited, is_held):
    gathering, _ = await busy()
    gathering.pace, gathering.awaited = pace, awaited
    assert gathering.take(ClientBytes(0, b"\x40\2\0\1" * pubacks, 1000)) == is_held


@simulated
async def test_a_waiting_read_comes_before_its_clients_next_one_and_before_its_end():
    gathering, events = await busy()
    reads = [ClientBytes(0, b"first", NOW_US), ClientBytes(0, b"second", NOW_US), ClientBytes(1, b"last", NOW_US)]
    for read in reads:
        gathering.take(read)
    gathering.closed(1)
    await asyncio.sleep(0.002)
    assert events == reads


@pytest.mark.parametrize(("pace", "batches"), [(Pace.NORMAL, 1), (Pace.SATURATED, 0)])
@simulated
async def test_a_saturated_process_has_longer_rounds(pace, batches):
    gathering, events = await busy(8)
    await asyncio.sleep(0.01)
    events.clear()
    gathering.pace = pace
    gathering.take(ClientBytes(0, b"reading", NOW_US))
    await asyncio.sleep(0.016)
    assert len(events) == batches
    await asyncio.sleep(0.016)
    assert len(events) == 1


@simulated
async def test_saturation_does_not_delay_a_lone_message():
    gathering = Gathering((events := []).append, lambda *_: None)
    gathering.wait_ms, gathering.pace = 8, Pace.SATURATED
    reads = [ClientBytes(0, b"reading", NOW_US + 1_000_000 * second) for second in range(3)]
    assert not any(map(gathering.take, reads))
    assert events == reads


@simulated
async def test_where_messages_are_expensive_a_turn_takes_only_as_many_as_fit_its_time(monkeypatch):
    events = []
    gathering = Gathering(events.append, lambda *_: None)
    gathering.wait_ms, gathering.turn_us = 1, 50_000
    monkeypatch.setattr("actors.broker.listener.gathering.perf_counter_ns", count(step=500_000_000).__next__)
    reads = [ClientBytes(number, b"reading", NOW_US + 20_000 * number) for number in range(300)]
    for read in reads:
        gathering.take(read)
    assert events == reads[:3]
    await asyncio.sleep(0.01)
    assert [len(batch.reads) for batch in events[3:]] == [256, 25, 8, 8]
    assert [read for batch in events[3:] for read in batch.reads] == reads[3:]


@pytest.mark.parametrize(
    ("pace", "read_us", "largest"),
    [(Pace.NORMAL, 100, 256), (Pace.SATURATED, 1000, 256), (Pace.SATURATED, 100, 500), (Pace.SATURATED, 40, 1024)],
)
@simulated
async def test_a_saturated_process_takes_as_many_reads_as_fit_a_turn(monkeypatch, pace, read_us, largest):
    batches = []
    monkeypatch.setattr(
        "actors.broker.listener.gathering.monotonic_ns", lambda: 1000 * read_us * sum(map(len, batches))
    )
    monkeypatch.setattr("actors.broker.listener.gathering.SILENT_US", 0)
    monkeypatch.setattr(Gathering, "_count_sporadic", lambda *_: True)
    gathering = Gathering(lambda event: batches.append(event.reads), lambda *_: None)
    gathering.wait_ms, gathering.pace = 8, pace
    reads = [ClientBytes(number, b"reading", NOW_US) for number in range(7000)]
    assert all(map(gathering.take, reads))
    await asyncio.sleep(0.1)
    assert [read for batch in batches for read in batch] == reads
    assert max(map(len, batches)) == largest


@pytest.mark.parametrize(("pace", "batches"), [(Pace.NORMAL, 0), (Pace.SAMPLING, 0), (Pace.HURRIED, 1)])
@simulated
async def test_with_time_to_spare_a_read_after_a_pause_does_not_wait(pace, batches):
    gathering, events = await busy()
    gathering.wait_ms, gathering.pace = 8, pace
    reads = [ClientBytes(number, b"reading", NOW_US) for number in range(2)]
    for read in reads:
        gathering.take(read)
    await asyncio.sleep(0)
    assert events == [ClientReads(reads)] * batches


@pytest.mark.parametrize(("batch_us", "pause_ms"), [(10, 1), (700, 2.1), (5000, 4)])
@simulated
async def test_with_time_to_spare_the_pause_after_a_batch_follows_its_work(monkeypatch, batch_us, pause_ms):
    gathering, events = await busy()
    gathering.wait_ms, gathering.pace = 8, Pace.HURRIED
    monkeypatch.setattr("actors.broker.listener.gathering.perf_counter_ns", count(step=1000 * batch_us).__next__)
    gathering.take(ClientBytes(0, b"reading", NOW_US))
    await asyncio.sleep(0)
    gathering.take(second := ClientBytes(1, b"reading", NOW_US))
    await asyncio.sleep((pause_ms - 0.1) / 1000)
    assert len(events) == 1
    await asyncio.sleep(0.0002)
    assert events[1:] == [ClientReads([second])]


class Overloaded:
    """A read batcher whose turn is already too long, with 100 busy clients and the silent client 100."""

    def __init__(self, monkeypatch, size=3 * CLIENT_BYTES):
        monkeypatch.setattr("actors.broker.listener.gathering.time_ns", lambda: 1000 * NOW_US)
        self.reads, self.paused = [], set()
        self.gathering = gathering = Gathering(self._dispatch, self._set_paused)
        for number in range(101):
            gathering.take(ClientBytes(number, b"login", 0))
        self.reads.clear()
        gathering.backlog_us, gathering.turn_began_us = BACKLOG_US, NOW_US - TURN_US
        self.sent = {number: b"\x32" + bytes([number]) * (size - 1) for number in range(100)}
        for number, data in self.sent.items():
            gathering.take(ClientBytes(number, data, NOW_US))

    def _dispatch(self, event):
        self.reads += event.reads if isinstance(event, ClientReads) else [event]

    def _set_paused(self, number, is_paused):
        (self.paused.add if is_paused else self.paused.remove)(number)

    def bytes_of(self, number):
        return b"".join(read.data for read in self.reads if read.connection == number)


@simulated
async def test_busy_clients_take_turns_and_their_sockets_are_paused_meanwhile(monkeypatch):
    process = Overloaded(monkeypatch)
    assert (process.reads, process.paused) == ([], set(range(100)))
    await asyncio.sleep(0)
    assert sum(len(read.data) for read in process.reads) == TURN_BYTES
    await asyncio.sleep(0.001)
    assert [read.connection for read in process.reads[:200]] == 2 * list(range(100))
    assert {number: process.bytes_of(number) for number in range(100)} == process.sent
    assert not process.paused


@pytest.mark.parametrize(
    ("number", "data"),
    [
        pytest.param(100, b"\x32 an alarm", id="a light device"),
        pytest.param(101, b"\x10 CONNECT", id="a login"),
        pytest.param(101, b"\x10\xb8\x17\0\4MQTT" + bytes(2994), id="a login with a long token"),
        pytest.param(100, b"\x32\xdc\x0b" + bytes(1500), id="a long alarm"),
        pytest.param(101, b"\xc0\0", id="a ping"),
        pytest.param(101, b"\x40\2\0\1" * 1000, id="PUBACKs"),
    ],
)
@simulated
async def test_light_clients_overtake_the_backlog(monkeypatch, number, data):
    process = Overloaded(monkeypatch)
    process.gathering.take(ClientBytes(number, data, NOW_US))
    await asyncio.sleep(0)
    assert process.reads[0].data == data


@simulated
async def test_a_client_that_was_silent_only_until_its_puback_does_not_overtake_the_backlog(monkeypatch):
    process = Overloaded(monkeypatch)
    process.gathering.write_polled({100: [b"\x40\2\0\1"]})
    process.gathering.take(ClientBytes(100, b"\x32 the next of many", NOW_US))
    assert list(process.gathering.backlog.reads)[-1] == 100
    await asyncio.sleep(0.001)
    assert process.bytes_of(100) == b"\x32 the next of many"


@simulated
async def test_the_backlog_waits_for_deliveries_but_not_for_ever(monkeypatch):
    process = Overloaded(monkeypatch)
    process.gathering.has_undelivered = lambda: True
    await asyncio.sleep(0.01)
    assert sum(len(read.data) for read in process.reads) == TURN_BYTES
    monkeypatch.setattr("actors.broker.listener.gathering.time_ns", lambda: 1000 * (NOW_US + BACKLOG_PAUSE_US))
    await asyncio.sleep(0.01)
    assert sum(len(read.data) for read in process.reads) == 2 * TURN_BYTES


@simulated
async def test_only_the_publishers_of_a_lagging_subscriber_wait_and_not_for_ever(monkeypatch):
    process, served = Overloaded(monkeypatch), []
    process.gathering.unhindered = lambda connections: [number for number in connections if number >= 50]
    process.gathering.had_turn = served.extend
    await asyncio.sleep(0.01)
    assert all(process.bytes_of(number) == process.sent[number] for number in range(50, 100))
    assert sum(len(process.bytes_of(number)) for number in range(50)) == TURN_BYTES  # the first batch was overdue
    monkeypatch.setattr("actors.broker.listener.gathering.time_ns", lambda: 1000 * (NOW_US + BACKLOG_PAUSE_US))
    await asyncio.sleep(0.01)
    assert sum(len(process.bytes_of(number)) for number in range(50)) == 2 * TURN_BYTES
    assert served == [read.connection for read in process.reads]


@pytest.mark.parametrize(("hindered", "percent"), [(1, 1), (25, 20), (100, 50), (1000, 50)])
@simulated
async def test_other_publishers_leave_a_lagging_subscriber_the_time_of_its_own(monkeypatch, hindered, percent):
    gathering, pauses = Overloaded(monkeypatch).gathering, 0
    gathering.hindered_publishers = lambda: hindered
    for at_us in range(0, SHARED_PERIOD_US, SHARED_PERIOD_US // 100):
        monkeypatch.setattr("actors.broker.listener.gathering.time_ns", lambda at_us=at_us: 1000 * at_us)
        pauses += not gathering._next_in_backlog()
    assert pauses == percent


@simulated
async def test_a_busy_client_whose_acknowledgements_are_awaited_goes_first(monkeypatch):
    process = Overloaded(monkeypatch)
    process.gathering.awaited = {99: None}
    await asyncio.sleep(0)
    assert process.reads[0].connection == 99


def later(monkeypatch, elapsed_us):
    monkeypatch.setattr("actors.broker.listener.gathering.time_ns", lambda: 1000 * (NOW_US + elapsed_us))
    return NOW_US + elapsed_us


@simulated
async def test_awaited_sdk_clients_take_turns_although_one_can_fill_their_part(monkeypatch):
    process = Overloaded(monkeypatch)
    gathering = process.gathering
    gathering.awaited, gathering.has_undelivered = dict.fromkeys([101, 102]), lambda: True
    await asyncio.sleep(0)  # the other clients now wait for deliveries
    for number in gathering.awaited:
        gathering.take(ClientBytes(number, bytes(4 * TURN_BYTES), NOW_US), is_mqtt=False)
    monkeypatch.setattr("actors.broker.listener.gathering.time_ns", count(1000 * (NOW_US + 1), 1000).__next__)
    await asyncio.sleep(0.01)
    assert [read.connection for read in process.reads if read.connection > 100][:4] == [101, 102, 101, 102]
    gathering.backlog.reads.clear()


@simulated
async def test_a_new_burst_goes_before_an_old_storm(monkeypatch):
    process, commands = Overloaded(monkeypatch), b"\x32" + bytes(20 * CLIENT_BYTES)
    process.gathering.take(ClientBytes(100, commands, later(monkeypatch, 2_000_000)))
    await asyncio.sleep(0.001)
    last = max(place for place, read in enumerate(process.reads) if read.connection == 100)
    assert process.bytes_of(100) == commands
    assert sum(len(read.data) for read in process.reads[:last] if read.connection != 100) <= len(commands)


@simulated
async def test_a_packet_that_has_begun_needs_no_further_turn(monkeypatch):
    process, size = Overloaded(monkeypatch), 20 * CLIENT_BYTES
    process.gathering.backlog.missing_bytes = lambda number: size - len(process.bytes_of(0)) if number == 0 else 0
    await asyncio.sleep(0)
    assert process.bytes_of(0) == process.sent[0]
    process.gathering.take(ClientBytes(0, bytes(size - 3 * CLIENT_BYTES) + b"\x32 the next", NOW_US))
    assert (len(process.bytes_of(0)), process.gathering.held_bytes(0)) == (size, 10)


@pytest.mark.parametrize(
    ("frame", "waits"),
    [(publish(1, 1000), True), (Consumed(5), False), (Pong(), False)],
    ids=["Publish", "ack", "Pong"],
)
@simulated
async def test_an_sdk_publisher_takes_turns_with_mqtt_clients(monkeypatch, frame, waits):
    process = Overloaded(monkeypatch)
    process.gathering.take(ClientBytes(100, encode_frame(frame), NOW_US), is_mqtt=False)
    assert (100 in process.gathering.backlog.reads) == waits
    await asyncio.sleep(0.001)
    assert process.bytes_of(100) == encode_frame(frame)


@simulated
async def test_sdk_publishers_do_not_wait_without_mqtt_clients():
    gathering = Gathering((events := []).append, lambda *_: None)
    gathering.backlog_us = -1  # every turn is too long
    gathering.take(read := ClientBytes(1, encode_frame(publish(1, 1000)), NOW_US), is_mqtt=False)
    assert events == [read]


@pytest.mark.parametrize(
    ("data", "is_mqtt"), [(encode_frame(publish(1, 1000)), False), (b"\x32\x03abc" * 50, True)], ids=["SDK", "MQTT"]
)
@simulated
async def test_busy_publishers_wait_while_the_matcher_is_behind_and_an_alarm_does_not(data, is_mqtt):
    gathering = Gathering((events := []).append, lambda *_: None)
    gathering.take(ClientBytes(2, b"login", 0))
    gathering.layers = SimpleNamespace(is_behind=True, total_ns=0)
    gathering.take(ClientBytes(1, data, NOW_US), is_mqtt=is_mqtt)
    gathering.take(alarm := ClientBytes(2, b"\x32 an alarm", NOW_US))
    assert (events[1:], list(gathering.backlog.reads)) == ([alarm], [1])


@simulated
async def test_the_backlog_waits_longer_for_a_costly_batch_but_not_for_ever(monkeypatch):
    process = Overloaded(monkeypatch)
    process.gathering.has_undelivered = lambda: True
    process.gathering.layers = SimpleNamespace(is_behind=True, total_ns=0)
    for elapsed_us, batches in (0, 1), (BACKLOG_PAUSE_US, 1), (BEHIND_PAUSE_US, 2):
        later(monkeypatch, elapsed_us)
        await asyncio.sleep(0.01)
        assert sum(len(read.data) for read in process.reads) == batches * TURN_BYTES


@pytest.mark.parametrize("end", [Gathering.closed, Gathering.hurry])
@simulated
async def test_the_backlog_of_a_client_that_leaves_or_is_taken_over_comes_at_once(monkeypatch, end):
    process = Overloaded(monkeypatch)
    end(process.gathering, 99)
    assert (process.bytes_of(99), 99 in process.paused) == (process.sent[99], False)


@pytest.mark.parametrize(
    ("us_per_kib", "layers_share", "expected"),
    [(100, 1, 250 << 10), (2000, 1, TURN_BYTES), (30_000, 1, 5 << 10), (30_000, 0.1, TURN_BYTES)],
    ids=["cheap", "costly", "very costly", "other workers' deliveries"],
)
@simulated
async def test_the_size_of_a_batch_follows_the_cost_of_its_bytes(monkeypatch, us_per_kib, layers_share, expected):
    """Cheap bytes fill half a turn. Costly ones take longer, but not so long that an alarm is late."""
    process, sizes = Overloaded(monkeypatch, size=200 * CLIENT_BYTES), []

    def dispatch(event):
        sizes.append(sum(len(read.data) for read in event.reads))
        process.gathering.layers.total_ns += int(1000 * us_per_kib * layers_share * sizes[-1]) >> 10

    process.gathering._dispatch = dispatch
    monkeypatch.setattr("actors.broker.listener.gathering.monotonic_ns", lambda: 1000 * us_per_kib * sum(sizes) >> 10)
    while len(sizes) < 100:
        await asyncio.sleep(0)
    assert sizes[99] == pytest.approx(expected, rel=0.25)
    process.gathering.backlog.reads.clear()


@simulated
async def test_a_batch_that_the_layers_handle_in_many_parts_makes_the_next_ones_smaller(monkeypatch):
    """The event loop keeps running between the parts, while nothing is taken from the backlog."""
    process, loop, sizes = Overloaded(monkeypatch), asyncio.get_running_loop(), []
    done_s, s_per_byte = loop.time(), 0.025 / 1024

    def dispatch(event):
        nonlocal done_s
        sizes.append(sum(len(read.data) for read in event.reads))
        done_s = loop.time() + s_per_byte * sizes[-1]
        gathering.layers.total_ns += round(1e9 * s_per_byte * sizes[-1])

    gathering = process.gathering
    gathering._dispatch, gathering.layers = dispatch, SimpleNamespace(is_behind=True, total_ns=0)
    gathering.has_undelivered = lambda: loop.time() < done_s
    for clock in "time_ns", "monotonic_ns":
        monkeypatch.setattr(f"actors.broker.listener.gathering.{clock}", lambda: 1000 * NOW_US + int(1e9 * loop.time()))
    await asyncio.sleep(3)
    gathering.backlog.reads.clear()
    assert sizes[0] == TURN_BYTES
    assert sizes[1:] == pytest.approx([COSTLY_BATCH_US / 1e6 / s_per_byte] * len(sizes[1:]), abs=CLIENT_BYTES)


@simulated
async def test_an_overload_after_a_quiet_time_begins_with_batches_of_the_usual_size(monkeypatch):
    process = Overloaded(monkeypatch)
    process.gathering.backlog.taken_bytes = 1000  # the end of an earlier overload
    monkeypatch.setattr("actors.broker.listener.gathering.monotonic_ns", lambda: 2000 * QUIET_US)
    await asyncio.sleep(0)
    assert sum(len(read.data) for read in process.reads) == TURN_BYTES

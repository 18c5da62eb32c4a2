"""A lane delivers each message once and in order despite loss, duplication, reordering and disconnects."""

import random
import struct

import pytest

from cluster.errors import CodecError
from cluster.wire.lane import ACK, DATA, HEADER_BYTES, Lane
from tests.properties.channel_support import Network, bodies

HEADER = struct.Struct("<BQ")


@pytest.mark.full(after=5)
@pytest.mark.parametrize("seed", range(60))
def test_each_message_once_and_in_order_over_a_bad_network(seed: int) -> None:
    rng = random.Random(seed)
    window = rng.choice(((1, 1), (3, 1000), (8, 100), (64, 200), (4096, 1 << 20)))
    network = Network(rng, rng.choice((0.0, 0.05, 0.2)), rng.choice((50, 200, 1000)), window)
    network.connect()
    for _ in range(600):
        step = rng.random()
        end = rng.randrange(2)
        if step < 0.25:
            for _ in range(rng.choice((1, 1, 5, 20))):
                network.send(end)
        elif step < 0.5:
            network.poll(end)
        elif step < 0.92:
            for _ in range(rng.randint(1, 6)):
                network.arrive(end)
        elif step < 0.97:
            network.tick()
        elif network.ends[0].connected:
            network.cut()
        else:
            network.connect()
        network.check()
    network.settle()


@pytest.mark.parametrize("seed", range(40))
def test_reconnects_alone_need_no_resend_timer(seed: int) -> None:
    """As with TCP, frames are lost only when the connection breaks."""
    rng = random.Random(1000 + seed)
    network = Network(rng, 0.0, None, rng.choice(((2, 50), (16, 400), (4096, 1 << 20))))
    for _ in range(500):
        step = rng.random()
        end = rng.randrange(2)
        if step < 0.3:
            network.send(end)
        elif step < 0.55:
            network.poll(end)
        elif step < 0.9:
            network.arrive(end)
        elif step < 0.95:
            network.tick()
        elif network.ends[0].connected:
            network.cut()
        else:
            network.connect()
        network.check()
    network.settle()
    assert not any(lane.duplicates > len(network.sent[0]) + len(network.sent[1]) for lane in network.ends)


def pair(**options: int) -> tuple[Lane, Lane]:
    one, other = Lane(**options), Lane(**options)
    one.connect(0)
    other.connect(0)
    return one, other


def test_without_a_connection_messages_wait_and_nothing_is_written() -> None:
    lane = Lane()
    lane.send(b"a")
    lane.send(b"b")
    assert len(lane._backlog) == 2
    assert lane.poll() == []
    lane.connect(0)
    assert bodies(lane) == [HEADER.pack(DATA, 1) + b"a", HEADER.pack(DATA, 2) + b"b"]
    assert len(lane._backlog) == 0


def test_what_fits_no_window_goes_alone() -> None:
    one, other = pair(window_messages=4, window_bytes=10)
    one.send(b"x" * 100)
    one.send(b"y")
    assert [len(body) - HEADER_BYTES for body in bodies(one)] == [100]
    assert len(one._backlog) == 1
    assert other.receive(HEADER.pack(DATA, 1) + b"x" * 100) == b"x" * 100
    one.receive(bodies(other)[0])
    assert [body[HEADER_BYTES:] for body in bodies(one)] == [b"y"]


def test_a_busy_lane_acknowledges_every_eighth_of_its_window() -> None:
    one, other = pair(window_messages=80)
    for _ in range(80):
        one.send(b"m")
    acknowledgements = 0
    for body in bodies(one):
        other.receive(body)
        acknowledgements += len(bodies(other))
    assert acknowledgements == 8


def test_a_quiet_lane_acknowledges_with_the_tick() -> None:
    one, other = pair()
    one.send(b"m")
    other.receive(bodies(one)[0])
    assert bodies(other) == []
    other.tick(50)
    assert bodies(other) == [HEADER.pack(ACK, 1)]
    other.tick(100)
    assert bodies(other) == []


def test_a_duplicate_is_dropped_counted_and_answered() -> None:
    one, other = pair()
    one.send(b"m")
    body = bodies(one)[0]
    assert other.receive(body) == b"m"
    assert other.receive(body) is None
    assert other.duplicates == 1
    assert bodies(other) == [HEADER.pack(ACK, 1)]


@pytest.mark.parametrize(
    "body",
    [b"", b"\0", HEADER.pack(DATA, 1)[:-1], HEADER.pack(7, 1), HEADER.pack(ACK, 1), HEADER.pack(ACK, (1 << 64) - 1)],
)
def test_nonsense_is_refused(body: bytes) -> None:
    lane = Lane()
    lane.connect(0)
    with pytest.raises(CodecError):
        lane.receive(body)


def test_a_peer_that_has_taken_more_than_was_sent_is_refused() -> None:
    lane = Lane()
    lane.send(b"m")
    with pytest.raises(CodecError):
        lane.connect(1)


def test_a_peer_that_has_lost_what_it_acknowledged_is_refused() -> None:
    """Such a peer must be a different incarnation, so the lane would wait for it forever."""
    one, other = pair()
    one.send(b"m")
    other.receive(bodies(one)[0])
    other.tick(50)
    one.receive(bodies(other)[0])
    one.disconnect()
    with pytest.raises(CodecError):
        one.connect(0)


def test_a_steady_stream_is_acknowledged_less_often_and_its_end_promptly() -> None:
    one, other = pair(ack_every_ms=200)
    acknowledged_ms = []
    for now_ms in range(0, 1000, 50):
        if now_ms <= 450:
            one.send(b"m")
            other.receive(bodies(one)[0])
        other.tick(now_ms)
        for body in bodies(other):
            one.receive(body)
            acknowledged_ms.append(now_ms)
    assert acknowledged_ms == [0, 200, 400, 500]
    assert one.held_bytes == 0

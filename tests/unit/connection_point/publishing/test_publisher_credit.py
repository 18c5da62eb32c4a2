"""Publisher credit: per-role rate limits, rejected publications, and clients that exceed their credit."""

import random

import msgspec
import pytest

from cluster.config import Config, Flow
from cluster.helpers.deadlines import SOON
from cluster.messages import COORDINATOR_PEER, Received, Users
from cluster.users.document import Limits, Role, User, UsersDocument, encode
from cluster.wire import frames
from tests.support.cluster.connection_point import Edge, hello, publish

WINDOW = Config().flow.publish_window


def edge_for(**limits: int) -> Edge:
    """Return a connection point with one user, pza, whose role has these limits."""
    edge = Edge(Config())
    allow(edge, 1, **limits)
    return edge


def allow(edge: Edge, version: int, **limits: int) -> None:
    role = Role(publish="all", limits=Limits(**limits))
    user = User(role="sensor", certificate="pza.city")
    edge.feed(Received(COORDINATOR_PEER, Users(version, encode(UsersDocument({"sensor": role}, {"pza": user})))))


def say(edge: Edge, connection: int, *said: frames.Frame) -> None:
    """Deliver a client's frames, then drain the connection point."""
    edge.say(connection, *said)
    edge.drain()


class Publisher:
    """A client that always publishes as much as its credit allows."""

    def __init__(self, edge: Edge, name: str = "pza/1") -> None:
        self.edge = edge
        self.connection = edge.connect(certificate_name="pza.city")
        edge.say(self.connection, msgspec.structs.replace(hello(name), user="pza"))
        self.sent = self.acknowledged = self.window = self.window_bytes = 0
        self.hear()

    def hear(self) -> None:
        for frame in self.edge.heard(self.connection):
            if isinstance(frame, frames.Welcome):
                self.window, self.window_bytes = frame.publish_window, frame.publish_window_bytes
            elif isinstance(frame, frames.Acknowledged):
                self.acknowledged, self.window, self.window_bytes = frame.upto, frame.window, frame.window_bytes

    def publish(self, size: int = 1, most: int = 1000) -> None:
        """Publish as much as the current credit allows, and acknowledge it immediately."""
        while count := min(self.acknowledged + self.window - self.sent, most):
            text = "x" * size
            each = len(msgspec.msgpack.encode({"a": text}))
            count = min(count, max((self.window_bytes) // each, 1))
            say(self.edge, self.connection, publish(self.sent + 1, count, a=text))
            assert self.connection not in self.edge.closed, self.edge.bye(self.connection)
            self.sent += count
            self.edge.acknowledge(self.edge.key(self.connection), self.sent)
            self.hear()


def run(edge: Edge, publishers: list[Publisher], seconds: int, size: int = 1) -> int:
    """Run the publishers for `seconds`; return the number of publications accepted."""
    before = sum(one.sent for one in publishers)
    for _ in range(20 * seconds):
        for one in publishers:
            one.hear()
            one.publish(size)
        edge.pass_ms(50)
        for one in publishers:
            say(edge, one.connection, frames.Pong())
    return sum(one.sent for one in publishers) - before


@pytest.mark.full(after=2)
@pytest.mark.parametrize("rate", [1, 10, 1000])
@pytest.mark.parametrize("clients", [1, 10])
def test_a_user_that_publishes_all_the_time_is_held_to_its_rate_and_never_cut_off(rate: int, clients: int) -> None:
    edge = edge_for(publications_per_s=rate)
    publishers = [Publisher(edge, f"pza/{number}") for number in range(clients)]
    run(edge, publishers, 5 + clients // rate)  # use up the initial credit
    seconds = 20
    assert run(edge, publishers, seconds) == pytest.approx(rate * seconds, rel=0.1, abs=clients)
    assert edge.machine.gauges()["throttled_publish_us"] > 1e6


def test_a_throttled_publisher_keeps_the_process_from_sleeping() -> None:
    edge = edge_for(publications_per_s=1)
    publishers = [Publisher(edge)]
    assert edge.machine.parts.publication_intake.deadline_ms() > SOON
    run(edge, publishers, 6)
    publishers[0].hear()
    publishers[0].publish(1)
    edge.pass_ms(50)
    assert edge.machine.deadline_ms() == SOON
    edge.pass_ms(2000)
    assert edge.machine.parts.publication_intake.deadline_ms() > SOON


def test_who_stays_below_its_rate_notices_nothing() -> None:
    edge = edge_for(publications_per_s=100)
    publisher = Publisher(edge)
    for _ in range(1000):
        publisher.publish(most=1) if publisher.window < 5 else None
        assert publisher.window >= 5
        say(edge, publisher.connection, publish(publisher.sent + 1))
        publisher.sent += 1
        edge.acknowledge(edge.key(publisher.connection), publisher.sent)
        edge.pass_ms(20)
        publisher.hear()
    assert edge.machine.gauges()["throttled_publish_us"] == 0


def test_bytes_are_held_to_their_rate_too() -> None:
    edge = edge_for(bytes_per_s=10_000)
    publisher = Publisher(edge)
    run(edge, [publisher], 2, size=996)
    assert run(edge, [publisher], 20, size=996) == pytest.approx(200, rel=0.1)


def test_who_ignores_its_credit_is_sent_off_and_gains_nothing_by_coming_again() -> None:
    edge = edge_for(publications_per_s=10)
    taken = 0
    for attempt in range(50):
        publisher = Publisher(edge, f"pza/{attempt}")
        say(edge, publisher.connection, publish(1, min(publisher.window, 10)) if publisher.window else publish(1))
        taken += 0 if publisher.connection in edge.closed else min(publisher.window, 10)
        if publisher.connection not in edge.closed:
            say(edge, publisher.connection, publish(publisher.window + 1, 20))
        assert edge.bye(publisher.connection).code == "over_credit"
    assert taken == 10


def test_a_false_original_gains_nothing_beyond_a_rate_limit() -> None:
    edge = edge_for(publications_per_s=10)
    say(edge, Publisher(edge).connection, frames.Original(b"x"), publish(1, 1000))
    assert edge.machine.gauges()["refused_publish"] == 1000


def test_other_limits_hold_from_the_next_acknowledgement_on() -> None:
    edge = edge_for(publications_per_s=1000)
    publisher = Publisher(edge)
    run(edge, [publisher], 1)
    allow(edge, 2, publications_per_s=10)
    run(edge, [publisher], 2)
    assert run(edge, [publisher], 10) == pytest.approx(100, rel=0.1)
    allow(edge, 3)
    edge.pass_ms(1000)
    publisher.hear()
    say(edge, publisher.connection, publish(publisher.sent + 1))
    edge.acknowledge(edge.key(publisher.connection), publisher.sent + 1)
    publisher.hear()
    assert publisher.window == WINDOW


# Where there are no users --------------------------------------------------------------------------------------------


def refuse(edge: Edge, connection: int, first: int, count: int) -> None:
    say(edge, connection, publish(first, count))
    rejected = [(sequence, "malformed") for sequence in range(first, first + count)]
    edge.acknowledge(edge.key(connection), first + count - 1, rejected)


def told(edge: Edge, connection: int) -> frames.Acknowledged:
    last = edge.heard(connection)[-1]
    assert isinstance(last, frames.Acknowledged), last
    return last


def test_the_first_window_grows_with_accepted_publications_alone() -> None:
    edge = Edge(Config())
    connection = edge.connect()
    say(edge, connection, hello())
    refuse(edge, connection, 1, 10)
    sent, windows = 10, [told(edge, connection).window]
    for _ in range(2):
        say(edge, connection, publish(sent + 1, windows[-1]))
        sent += windows[-1]
        edge.acknowledge(edge.key(connection), sent)
        windows.append(told(edge, connection).window)
    assert windows == [256, 2304, WINDOW]


def test_slow_start_costs_the_backlog_of_a_gateway_at_most_two_round_trips() -> None:
    edge, backlog = Edge(Config()), 10 * WINDOW
    connection = edge.connect()
    say(edge, connection, msgspec.structs.replace(hello(), forwards=True))
    (welcome,) = edge.heard(connection)
    sent, round_trips, window = 0, 0, welcome.publish_window
    while sent < backlog:
        for first in range(sent, sent + window, 256):
            say(edge, connection, publish(first + 1, 256))
        sent, round_trips = sent + window, round_trips + 1
        edge.acknowledge(edge.key(connection), sent)
        window = told(edge, connection).window
    assert round_trips == backlog // WINDOW + 2


def test_a_few_refused_publications_change_nothing() -> None:
    edge = Edge(Config(flow=Flow(publish_first_window=WINDOW)))
    connection = edge.login()
    for number in range(1, 51):
        refuse(edge, connection, number, 1)
        assert told(edge, connection).window == WINDOW


def test_who_publishes_much_that_is_refused_has_to_wait_and_others_do_not() -> None:
    edge = Edge(Config(flow=Flow(publish_first_window=WINDOW)))
    loud, quiet = edge.login("loud"), edge.login("quiet")
    refuse(edge, loud, 1, 5000)
    assert told(edge, loud).window == 0
    say(edge, quiet, publish(1))
    edge.acknowledge(edge.key(quiet), 1)
    assert told(edge, quiet).window == WINDOW
    late = edge.connect()
    say(edge, late, hello("late"))
    (welcome,) = edge.heard(late)
    assert isinstance(welcome, frames.Welcome)
    assert 0 < welcome.publish_window < 100, "it may be the same one again"
    waited_s = 0
    while not any(isinstance(frame, frames.Acknowledged) for frame in edge.heard(loud)):
        edge.pass_ms(1000)
        waited_s += 1
        for connection in (loud, quiet, late):
            say(edge, connection, frames.Pong())
    assert 45 < waited_s < 55, "a hundred a second"
    say(edge, loud, publish(5001, 10))
    assert loud not in edge.closed


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", range(5))
def test_a_publisher_within_its_credit_is_never_disconnected(seed: int) -> None:
    """Acknowledgements are late and randomly batched, publications are rejected at random, and limits change."""
    rng = random.Random(seed)
    edge = edge_for(publications_per_s=rng.choice((5, 50, 5000)))
    publisher = Publisher(edge)
    answered = 0
    for version in range(2, 1500):
        room = publisher.acknowledged + publisher.window - publisher.sent
        if room > 0 and rng.random() < 0.7:
            count = rng.randint(1, min(room, 500))
            say(edge, publisher.connection, publish(publisher.sent + 1, count))
            publisher.sent += count
        if answered < publisher.sent and rng.random() < 0.5:
            upto = rng.randint(answered + 1, publisher.sent)
            rejected = [(one, "malformed") for one in range(answered + 1, upto + 1) if rng.random() < 0.01]
            edge.acknowledge(edge.key(publisher.connection), upto, rejected)
            answered = upto
        if rng.random() < 0.3:
            edge.pass_ms(rng.choice((50, 500)))
            say(edge, publisher.connection, frames.Pong())
        if rng.random() < 0.01:
            allow(edge, version, publications_per_s=rng.choice((5, 50, 5000)))
        if rng.random() < 0.8:
            publisher.hear()
        assert publisher.connection not in edge.closed, edge.bye(publisher.connection)
    assert publisher.sent > 100

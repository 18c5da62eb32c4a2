"""A restarted connection point changes no subscription until it has a view of the cluster, and then catches up."""

import pytest
from msgspec.structs import replace

from cluster.config import Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.language import decode_normal, normal_matches
from cluster.messages import COORDINATOR_PEER, JournalRestored, Received, Serve, Store, Stored, Tick, Users
from cluster.testing.session_disk import SessionDisk
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.wire import frames
from tests.support.cluster.connection_point import NOW_US, Edge, hello
from tests.support.cluster.durable import live_here
from tests.support.cluster.views import view


class Point(Edge):
    def __init__(self):
        self.disk = SessionDisk()
        super().__init__(Config())

    def feed(self, event):
        for instruction in (out := super().feed(event)):
            if isinstance(instruction, Store):
                self.disk.ask(instruction)
        return out

    def permit(self, version, receive):
        document = UsersDocument({"lab": Role(receive=receive)}, {"lab": User(role="lab", certificate="lab")})
        self.feed(Received(COORDINATOR_PEER, Users(version, encode(document))))

    def work(self):
        """Run a few rounds, and return the subscription changes that were sent."""
        for _ in range(5):
            self.pass_ms(50)
            self.drain()
            if (upto := self.disk.sync()) is not None:
                self.feed(Stored(upto))
        changes = [change for _, message in self.sent for change in getattr(message, "changes", ())]
        self.confirm_changes()
        return changes

    def join(self):
        self.feed(Received(COORDINATOR_PEER, view(2).install()))
        self.feed(Received(COORDINATOR_PEER, Serve(2)))


def restarted_with(text):
    """Return a connection point that has restored a durable subscription a minute later, and has no view yet."""
    point = Point()
    point.permit(1, "all")
    client = point.connect("192.0.2.1", "lab")
    point.say(client, replace(hello("/1"), durable=True, folds=True, durable_folds=True))
    live_here(point, client, "lab/1")
    point.work()
    point.say(client, frames.Subscribe(1, 1, text, "block"))
    assert normal_matches(decode_normal(point.work()[-1].normal_form), {"a": 3})
    point.machine = ConnectionPoint(0, 2, Config())
    point.feed(Tick(point.now_ms, time_us=NOW_US + 60_000_000, is_first=True))
    point.feed(JournalRestored(point.disk.read(), NOW_US + 60_000_000))
    point.permit(1, "all")
    return point


@pytest.mark.parametrize(("text", "receive"), [("a > 1", "a > 5"), ("a > 1 then lifetime 10s", "all")])
def test_a_permission_or_a_lifetime_ends_before_the_first_view(text, receive):
    point = restarted_with(text)
    point.permit(2, receive)
    assert not point.work()
    point.join()
    assert not normal_matches(decode_normal(point.work()[-1].normal_form), {"a": 3})


def test_a_session_ends_before_the_first_view():
    point = restarted_with("a > 1")
    parts = point.machine.parts
    parts.durable_sessions.end(*parts.table.sessions.values(), "removed")  # as for a sink that an operator has removed
    assert not point.work()
    point.join()
    assert [change.normal_form for change in point.work()] == [None]

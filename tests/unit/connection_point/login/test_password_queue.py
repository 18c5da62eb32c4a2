"""Slow password checks: their queue, the sharing of their results, and the limit on guessing."""

from cluster.config import Config
from cluster.messages import COORDINATOR_PEER, Authenticated, LaneUp, PasswordsVerified, Received
from cluster.users.budgets import FAILURES
from cluster.users.document import User
from cluster.users.gate import KnownResult
from cluster.wire.frames import Welcome
from tests.support.cluster.connection_point import Edge
from tests.unit.connection_point.users_support import checks, greeting, password, say, users

FLEET = {f"d{number}": User(role="district", secrets=(password(f"d{number}"),)) for number in range(30)}


class Point(Edge):
    """A connection point whose users have their names as passwords."""

    def __init__(self, threads=1):
        self.running = []
        super().__init__(Config())
        self.machine.parts.authentication.hashing_threads = threads
        self.feed(users(**FLEET))

    def feed(self, event):
        out = super().feed(event)
        self.running += checks(out)
        return out

    def enter(self, name, client_id="/1"):
        return say(self, greeting(name, name, client_id))

    def finish(self):
        """Run all checks, and return the users whose password was hashed."""
        hashed = []
        while self.running:
            number, check = self.running.pop(0)
            hashed += [] if isinstance(check, KnownResult) else [check.request.user]
            self.feed(Authenticated(number, check.run()))
        return hashed

    def has_welcomed(self, number):
        return [type(one) for one in self.heard(number)] == [Welcome]

    def reports(self):
        return [one for _, one in self.to_peers() if isinstance(one, PasswordsVerified)]


def test_a_fleet_waits_for_the_threads_and_repeats_share_a_hash():
    point = Point(threads=3)
    numbers = [point.enter(name, client_id) for client_id in ("/1", "/2") for name in FLEET]
    assert len(point.running) == 3
    assert point.finish() == list(FLEET)
    assert all(map(point.has_welcomed, numbers))


def test_giving_up_costs_no_hash_and_locks_nobody_out():
    point = Point()
    point.enter("d0")
    for name in ["d1", "d2"] * 2 * FAILURES:
        point.close(point.enter(name))
    last = point.enter("d2")
    assert point.finish() == ["d0", "d2"]
    assert point.has_welcomed(last)


def test_guesses_count_without_waiting_for_their_checks():
    point = Point()
    point.enter("d0")
    point.finish()
    for number in range(FAILURES):
        assert point.has_welcomed(point.enter("d0"))
        point.close(say(point, greeting("d0", f"guess {number}")))
    assert not point.has_welcomed(point.enter("d0"))


def test_a_password_that_was_verified_elsewhere_needs_no_hash_until_it_is_replaced():
    first, second = Point(), Point()
    first.enter("d1")
    first.finish()
    (report,) = first.reports()
    first.feed(LaneUp(COORDINATOR_PEER))
    assert first.reports() == [report], "a restarted coordinator gets it again"
    second.enter("d0")
    queued = second.enter("d1")
    second.feed(Received(COORDINATOR_PEER, report))
    assert second.has_welcomed(second.enter("d1", "/2"))
    assert not second.has_welcomed(say(second, greeting("d2", "d1")))
    assert second.finish() == ["d0", "d2"]
    assert second.has_welcomed(queued)
    second.feed(users(2, d1=FLEET["d2"]))
    outdated = second.enter("d1")
    assert second.finish() == ["d1"]
    assert not second.has_welcomed(outdated)

"""The per-publisher watermarks that a migrated durable session keeps, and when they are dropped."""

from msgspec.structs import replace

from cluster.config import Config, Durable
from cluster.connection_point.durable import moving
from cluster.connection_point.durable.entries import content_of
from cluster.connection_point.durable.session import DurableSession
from cluster.connection_point.journal import SavedSession, SaveMarks
from cluster.connection_point.queue import deduplication
from cluster.connection_point.queue.interface import HeldSubscription
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.stored_policy import parse_policy
from cluster.testing.session_disk import SessionDisk
from tests.support.cluster.durable_home import Home, chunk
from tests.support.cluster.invariants import check_durable_session

AWAY_S = 10
NUMBER = 9
DURABLE = Durable(publisher_away_s=AWAY_S)


class Moved:
    """A migrated session and its disk. At its old home it received one publisher's publications 1 to 5."""

    def __init__(self) -> None:
        former = Home()
        former.session.push(chunk(1, 5))
        former.sync()
        self.disk = SessionDisk()
        self.homes = ResidentSessions(Config(durable=DURABLE))
        session = self.homes.arrive(NUMBER, "lab")
        moving.arrive(
            session,
            moving.position_after_move(former.session),
            1,
            1,
            {0: HeldSubscription("a > 1", parse_policy("block"), b"normal")},
        )
        self.sync()
        state, deliveries, entries = moving.export(former.session)
        messages = self.homes.messages.add(content_of(one.message) for one in entries)
        brought = [replace(one, message=message) for one, message in zip(entries, messages, strict=True)]
        moving.take_over(session, state, deliveries, brought, [("p", 3, 5)])
        self.homes.take_over(session)
        self.sync()

    @property
    def session(self) -> DurableSession:
        found = self.homes.find("lab")
        assert found is not None
        return found

    @property
    def saved(self) -> SavedSession:
        (saved,) = self.disk.read().sessions
        return saved

    def sync(self) -> None:
        while (portion := self.homes.journal.take()) is not None:
            self.disk.ask(portion)
            upto = self.disk.sync()
            assert upto is not None
            self.homes.journal.stored(upto)

    def restart(self) -> None:
        self.disk.crash()
        self.homes = ResidentSessions(Config(durable=DURABLE))
        self.homes.restore(self.disk.read())

    def pass_time(self, *moments_s: float) -> None:
        for moment in moments_s:
            deduplication.expire_marks(self.session, round(1000 * moment), 1000 * AWAY_S)
        self.sync()

    @property
    def remembers(self) -> bool:
        """Return whether the publisher's watermark is still kept; assert that memory and disk agree."""
        assert (self.session.marks is not None) == bool(self.saved.marks)
        return self.session.marks is not None


def test_what_the_former_home_had_is_not_taken_again() -> None:
    moved = Moved()
    assert moved.remembers
    assert len(deduplication.deduplicate(moved.session, chunk(4, 3))) == 1
    moved.sync()
    assert moved.saved.marks == [("p", 3, 6)]


def test_adopted_marks_are_saved_in_one_write_without_those_that_the_session_has() -> None:
    moved = Moved()
    deduplication.adopt_marks(moved.session, [("p", 3, 4), ("q", 1, 2), ("r", 1, 7), ("q", 1, 1)])
    saved = [one.sequences for one in moved.homes.journal.take().writes if type(one) is SaveMarks]
    assert saved == [{("q", 1): 2, ("r", 1): 7}]


def test_marks_end_when_the_time_is_over_and_their_rows_with_them() -> None:
    moved = Moved()
    moved.pass_time(1, 1 + AWAY_S)
    assert moved.remembers
    deduplication.deduplicate(moved.session, chunk(6, 1))
    moved.pass_time(1.001 + AWAY_S)
    assert not moved.remembers
    assert moved.session.marks is None, "it goes by what the connection point remembers"
    assert not deduplication.mark(moved.session, ("p", 3), 99)
    moved.sync()
    moved.restart()
    assert not moved.remembers
    assert moved.session.unsettled == 5
    check_durable_session(moved.session)


def test_a_recovery_restarts_the_expiry_of_watermarks() -> None:
    moved = Moved()
    moved.pass_time(1)
    deduplication.restart_mark_expiry(moved.session)
    moved.pass_time(1 + AWAY_S, 2 + AWAY_S, 1 + 2 * AWAY_S)
    assert moved.remembers
    moved.pass_time(1.001 + 2 * AWAY_S)
    assert not moved.remembers


def test_a_new_incarnation_restarts_the_expiry_of_watermarks() -> None:
    moved = Moved()
    moved.pass_time(1)
    moved.restart()
    moved.pass_time(5 + AWAY_S, 5 + 2 * AWAY_S)
    assert moved.remembers
    assert not deduplication.mark(moved.session, ("p", 3), 5)
    moved.pass_time(5.001 + 2 * AWAY_S)
    assert not moved.remembers


def test_a_crash_before_that_is_on_disk_brings_them_back() -> None:
    moved = Moved()
    deduplication.expire_marks(moved.session, 1000, 1000 * AWAY_S)
    deduplication.expire_marks(moved.session, 1001 + 1000 * AWAY_S, 1000 * AWAY_S)
    assert moved.session.marks is None
    moved.restart()
    assert moved.remembers


def test_a_session_that_is_about_to_move_again_keeps_them() -> None:
    moved = Moved()
    moved.pass_time(1)
    moved.session.residence.confirm()
    moved.session.residence.offer(2, 1)
    moved.pass_time(2 + AWAY_S)
    assert moved.remembers

"""The phases of a recovery, and retries of failed process starts."""

from cluster.coordinator.recovery import RETRY_MS, RETRY_MS_MAX, Recovery, RecoveryPhase
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    EXIT_POINT,
    MATCHER,
    Installed,
    Peer,
    Rebuild,
    Rebuilt,
    Recover,
    Send,
)
from tests.support.cluster.views import view

M0, M1 = Peer(MATCHER, 0), Peer(MATCHER, 1)
AP0, AP1 = Peer(ACCESS_POINT, 0), Peer(ACCESS_POINT, 1)
CP0, CP1 = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)
VIEW = view(5, connection_points=(0, 1), matchers=(0, 1))
PEERS = [member.peer for member in VIEW.members]


# Phases -----------------------------------------------------------------------------------------------------------


def begun(*dead: Peer) -> Recovery:
    recovery = Recovery(1_000)
    recovery.died(dict.fromkeys(dead, 3))
    return recovery


def test_it_goes_through_its_phases_as_the_last_answer_comes() -> None:
    recovery = begun(M1)
    assert recovery.connect(VIEW, reversed(PEERS)) == [
        Send(peer, Recover(5, list(VIEW.members), VIEW.owners, [tuple(M1)])) for peer in PEERS
    ]
    assert recovery.phase is RecoveryPhase.CONNECTING
    assert [recovery.answered(peer, Installed(5)) for peer in PEERS] == [False] * 5 + [True]
    assert recovery.rebuild() == [Send(peer, Rebuild(5, [tuple(M1)])) for peer in (CP0, CP1)]
    assert recovery.waiting == {CP0, CP1}
    assert [recovery.answered(peer, Rebuilt(5)) for peer in (CP0, CP0, CP1)] == [False, False, True]


def test_exit_points_that_write_are_asked_to_rebuild_in_the_second_phase() -> None:
    recovery = Recovery(1_000, writes=True)
    recovery.died({M1: 3})
    assert {type(one.message) for one in recovery.connect(VIEW, PEERS)} == {Recover}
    assert [one.peer for one in recovery.rebuild()] == [CP0, CP1, Peer(EXIT_POINT, 0)]
    assert Peer(EXIT_POINT, 0) in recovery.waiting


def test_answers_of_another_phase_view_or_role_are_no_answers() -> None:
    recovery = begun(M1)
    assert not recovery.answered(M1, Installed(5)), "nothing was asked for"
    recovery.connect(VIEW, PEERS)
    for peer in recovery.waiting - {M0}:
        recovery.answered(peer, Installed(5))
    assert not recovery.answered(M0, Installed(4))
    assert not recovery.answered(M0, Rebuilt(5))
    assert not recovery.answered(Peer(MATCHER, 7), Installed(5))
    assert recovery.waiting == {M0}
    assert recovery.answered(M0, Installed(5))


def test_a_further_death_keeps_the_first_one() -> None:
    recovery = begun(M1)
    recovery.connect(VIEW, PEERS)
    recovery.died({CP0: 4})
    assert (recovery.phase, recovery.view, recovery.waiting) == (RecoveryPhase.STARTING, None, set())
    assert recovery.names() == [tuple(CP0), tuple(M1)]
    assert not recovery.answered(M0, Installed(5))


def test_starts_are_tried_again_ever_more_seldom() -> None:
    recovery = begun(M1)
    waits = []
    for _ in range(10):
        recovery.failed(M1, "no room")
        (at,) = recovery.retries.values()
        waits.append(at - recovery.now_ms)
        assert recovery.troubles == {M1: f"no room; retrying in {waits[-1]} ms"}
        recovery.now_ms = at - 1
        assert recovery.pop_due_retries() == []
        recovery.failed(M1, "said again")
        assert recovery.retries == {M1: at}
        recovery.now_ms = at
        assert recovery.pop_due_retries() == [M1]
        assert recovery.pop_due_retries() == []
    assert waits == [min(RETRY_MS << place, RETRY_MS_MAX) for place in range(10)]


def test_each_slot_waits_for_itself_and_troubles_end_when_all_are_back() -> None:
    recovery = begun(M0, M1)
    recovery.failed(M1, "no room")
    recovery.now_ms += RETRY_MS
    assert recovery.pop_due_retries() == [M1]
    recovery.failed(M1, "no room")
    recovery.failed(M0, "no room")
    recovery.now_ms += RETRY_MS
    assert recovery.pop_due_retries() == [M0]
    recovery.now_ms += RETRY_MS
    assert recovery.pop_due_retries() == [M1]
    recovery.connect(VIEW, PEERS)
    assert recovery.troubles == {}


def test_durations_are_of_phases_whatever_happens_in_between() -> None:
    recovery = begun(M1)
    recovery.now_ms = 1_100
    recovery.connect(VIEW, PEERS)
    recovery.now_ms = 1_300
    recovery.died({M0: 4})
    recovery.now_ms = 1_600
    recovery.connect(VIEW, PEERS)
    recovery.now_ms = 2_000
    recovery.rebuild()
    recovery.now_ms = 2_500
    recovery.end()
    assert recovery.times.spent_ms == {"start": 400, "connect": 600, "rebuild": 500}
    assert recovery.started_ms == 1_000

"""Tests of the matcher in a view change: serving two epochs from one index, moving key groups, and cleaning up."""

from typing import Any

import pytest

from cluster import parse
from cluster.language import encode_normal
from cluster.matcher import pace, transfer
from cluster.matcher.machine import SWEEP_US
from cluster.messages import (
    ACCESS_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Abort,
    Again,
    Broadcast,
    Commit,
    Epoch,
    EpochDone,
    Flush,
    GroupCopy,
    GroupsEnd,
    Mark,
    Peer,
    Ready,
    Recover,
    Retire,
    RoundEnded,
    Send,
    Settled,
    StreamEnd,
    Switch,
)
from cluster.view import View, key_group
from cluster.wire.columns import u16
from tests.support.cluster.contents import table_rows
from tests.support.cluster.index_check import check_index
from tests.support.cluster.views import view
from tests.unit.matcher.changes_support import AP4, AP6, FORM, MOVES, ONE, STAYS, TWO, Bench, change, ids

M0, M1 = Peer(MATCHER, 0), Peer(MATCHER, 1)


def source() -> Bench:
    """Return the source matcher, which holds all subscriptions and has prepared the next view."""
    bench = Bench()
    bench.change(*[change(number, one) for number, one in enumerate(STAYS + MOVES, start=1)])
    return bench.prepare()


def target() -> Bench:
    """Return the newly added matcher after it has received its key group copies."""
    bench = Bench(1).prepare()
    bench.tell(AP4, Mark(2))
    bench.tell(AP6, Mark(2))
    bench.tell(M0, GroupCopy.of(2, [change(number, one) for number, one in enumerate(MOVES, start=1)]))
    return bench


def test_both_epochs_are_answered_from_one_index() -> None:
    bench = source()
    assert bench.hits(1) == {*STAYS, *MOVES}
    assert bench.hits(2) == set(STAYS), "in the next view the others are another matcher's"
    assert bench.hits(1) == {*STAYS, *MOVES}


def test_what_came_is_answered_for_in_the_next_epoch_alone() -> None:
    bench = target()
    bench.rest()
    assert bench.hits(2) == set(MOVES)
    assert bench.hits(1) == set()


def test_without_groups_that_move_nothing_is_left_out() -> None:
    after = view(2, access_points=(4, 6), exit_points=(0, 2, 3))
    bench = Bench(after=after)
    bench.change(*[change(number, one) for number, one in enumerate(STAYS + MOVES, start=1)])
    bench.prepare()
    assert bench.hits(1, (0,)) == bench.hits(2, (0,)) == {*STAYS, *MOVES}


def test_the_copy_begins_with_the_first_mark_and_ends_with_the_last() -> None:
    bench = source()
    assert bench.rest() == []
    bench.tell(AP4, Mark(2))
    (copy,) = bench.rest()
    assert isinstance(copy, Broadcast)
    assert isinstance(copy.message, GroupCopy)
    assert copy.peers == (M1,)
    assert sorted(one.subscription for one in copy.message.entries()) == sorted(MOVES)
    assert [one.change for one in copy.message.entries()] == [
        len(STAYS) + 1 + MOVES.index(one.subscription) for one in copy.message.entries()
    ]
    (late,) = bench.change(change(50, MOVES[0], None), by=AP6)
    assert late == Broadcast((M1,), GroupCopy.of(2, [change(50, MOVES[0], None)]))
    assert bench.change(change(51, MOVES[1], None), by=AP4) == []
    bench.tell(AP6, Mark(2))
    end, ready = bench.rest()
    assert isinstance(end, Send)
    assert isinstance(end.message, GroupsEnd)
    assert ready == Send(COORDINATOR_PEER, Ready(2, 0, 0))


def test_marks_and_copies_of_another_epoch_are_nothing() -> None:
    bench = source()
    for message in (Mark(3), GroupCopy.of(3, []), GroupsEnd(3, 0, 0), Switch(3, [])):
        assert bench.tell(AP4 if isinstance(message, Mark | Switch) else M1, message) == []
    assert bench.rest() == []
    settled = Bench()
    for message in (Mark(2), GroupCopy.of(2, [change(1, MOVES[0])]), Switch(2, [])):
        assert settled.tell(AP4, message) == []
    assert settled.rest() == []
    assert settled.hits(1, (0,)) == set()


def test_a_removal_beats_a_copy_that_comes_after_it() -> None:
    bench = Bench(1).prepare()
    bench.tell(AP4, Mark(2))
    bench.change(change(20, MOVES[0], None), change(21, MOVES[1]))
    bench.tell(M0, GroupCopy.of(2, [change(5, MOVES[0]), change(6, MOVES[1], None), change(7, MOVES[2])]))
    bench.rest()
    assert bench.hits(2) == {MOVES[1], MOVES[2]}
    bench.change(change(22, MOVES[0]))
    assert MOVES[0] in bench.hits(2), "a newer one opens it again"


def test_the_former_epoch_ends_at_every_exit_point_for_each_access_point() -> None:
    bench = source()
    ends = bench.tell(AP4, Switch(2, [(0, 17), (2, 5)]))
    assert ends == [
        Send(Peer(EXIT_POINT, 0), StreamEnd(1, 4, 17)),
        Send(Peer(EXIT_POINT, 2), StreamEnd(1, 4, 5)),
    ]
    assert bench.tell(COORDINATOR_PEER, Commit(2)) == [], "another access point has not switched"
    *ends, ended = bench.tell(AP6, Switch(2, [(0, 1), (2, 1)]))
    assert ends == [Send(Peer(EXIT_POINT, slot), StreamEnd(1, 6, 1)) for slot in (0, 2)]
    assert ended == Send(COORDINATOR_PEER, EpochDone(2))
    assert bench.tell(COORDINATOR_PEER, Commit(2)) == [ended], "and again when asked again"
    assert bench.tell(AP6, Switch(2, [(0, 1), (2, 1)])) == []


def test_a_newcomer_has_no_stream_to_end_nor_has_a_new_access_point() -> None:
    assert target().switch() == [Send(COORDINATOR_PEER, EpochDone(2))]
    bench = source()
    assert bench.tell(Peer(ACCESS_POINT, 9), Switch(2, [(0, 1), (2, 1)])) == []


def test_after_retire_it_is_settled_and_what_went_is_swept_out_a_little_at_a_time() -> None:
    count = -(-pace.STEP_US // SWEEP_US) + 50
    many = ids(2048, 4096, count)
    bench = Bench()
    bench.change(*[change(number, one) for number, one in enumerate(STAYS + many, start=1)])
    bench.prepare()
    bench.switch()
    assert bench.tell(COORDINATOR_PEER, Retire(2)) == [Send(COORDINATOR_PEER, Settled(2))]
    assert bench.hits(2) == set(STAYS), "what is not swept yet is not answered for"
    assert bench.tell(COORDINATOR_PEER, Retire(2)) == [Send(COORDINATOR_PEER, Settled(2))], "and again when asked again"
    assert bench.machine.gauges()["subscriptions"] == len(STAYS), "nor counted"
    for left, out in ((50, [Again(rest=True)]), (0, [])):
        assert bench.drain() == out
        assert len(bench.machine.table) == len(bench.machine.index) == len(STAYS) + left
        assert bench.hits(2) == set(STAYS)
    check_index(bench.machine.index)


def test_large_filters_are_swept_out_one_at_a_time() -> None:
    form = encode_normal(parse(" and ".join(f"(a{n} > 1 or b{n} < 2)" for n in range(10))).normal_form)
    bench = Bench()
    bench.change(*[change(number, one, form) for number, one in enumerate(ids(2048, 4096, 3), start=1)])
    bench.prepare()
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    for left in (2, 1, 0):
        bench.drain()
        assert len(bench.machine.index) == left


def test_after_an_abort_what_came_is_swept_out() -> None:
    bench = target()
    bench.rest()
    assert bench.machine.gauges()["subscriptions"] == len(MOVES)
    assert bench.tell(COORDINATOR_PEER, Abort(2)) == [Send(COORDINATOR_PEER, Settled(2))]
    assert bench.hits(1, (0,)) == set()
    assert bench.rest() == []
    assert len(bench.machine.table) == len(bench.machine.index) == 0
    assert bench.tell(COORDINATOR_PEER, Abort(2)) == [Send(COORDINATOR_PEER, Settled(2))]


def test_after_an_abort_the_source_is_as_before() -> None:
    bench = source()
    bench.tell(AP4, Mark(2))
    bench.rest()
    assert bench.tell(COORDINATOR_PEER, Abort(2)) == [Send(COORDINATOR_PEER, Settled(2))]
    assert bench.rest() == []
    assert bench.hits(1, (0,)) == {*STAYS, *MOVES}
    assert bench.change(change(60, MOVES[0], None), by=AP6) == [], "nobody is told of it"
    assert bench.hits(1, (0,)) == {*STAYS, *MOVES} - {MOVES[0]}
    for message in (GroupsEnd(2, 8, 0), GroupCopy.of(2, [change(1, MOVES[0])])):
        assert bench.tell(M1, message) == [], "late"


def test_an_abort_of_what_it_never_heard_of_is_settled() -> None:
    assert Bench().tell(COORDINATOR_PEER, Abort(7)) == [Send(COORDINATOR_PEER, Settled(7))]


def test_a_change_for_a_group_that_left_is_acknowledged_and_not_applied() -> None:
    bench = source()
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    bench.rest()
    assert bench.change(change(70, MOVES[0]), epoch=1) == [], "its access point has not heard of the end yet"
    assert bench.machine.gauges()["subscriptions"] == len(STAYS)
    came = target()
    came.rest()
    came.tell(COORDINATOR_PEER, Abort(2))
    came.rest()
    assert came.change(change(70, MOVES[0])) == []
    assert came.machine.gauges()["subscriptions"] == 0


def test_what_comes_back_is_there_again() -> None:
    bench = source()
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    bench.rest()
    bench.after = view(3, access_points=(4, 6), exit_points=(0, 2))
    bench.prepare()
    bench.tell(AP4, Mark(3))
    bench.tell(AP6, Mark(3))
    bench.tell(M1, GroupCopy.of(3, [change(80, one) for one in MOVES[:3]]))
    bench.rest()
    assert bench.hits(2) == set(STAYS)
    assert bench.hits(3, (0,)) == {*STAYS, *MOVES[:3]}


def test_a_late_change_is_not_taken_for_one_of_a_group_that_comes_back() -> None:
    """The late change was addressed to the group's previous owner. The current owner has removed the subscription."""
    bench = source()
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    bench.rest()
    bench.after = view(3, access_points=(4, 6), exit_points=(0, 2))
    bench.prepare()
    assert bench.change(change(70, MOVES[0]), epoch=1) == []
    for by in (AP4, AP6):
        bench.tell(by, Mark(3))
    bench.tell(M1, GroupCopy.of(3, [change(80, one) for one in MOVES[1:3]]))
    bench.rest()
    assert bench.hits(3, (0,)) == {*STAYS, *MOVES[1:3]}


def test_a_late_change_of_an_aborted_view_change_is_ignored_in_the_next_one() -> None:
    """The subscription was removed after the abort, and the removal was sent only to its owner."""
    bench = Bench(1).prepare()
    bench.tell(COORDINATOR_PEER, Abort(2))
    bench.after = view(3, access_points=(4, 6), exit_points=(0, 2), matchers=(0, 1))
    bench.prepare()
    bench.tell(AP4, Mark(2))
    bench.change(change(70, MOVES[0]))
    for by in (AP4, AP6):
        bench.tell(by, Mark(3))
    bench.tell(M0, GroupCopy.of(3, [change(80, MOVES[1])]))
    bench.rest()
    assert bench.hits(3) == {MOVES[1]}


def sweeping(monkeypatch: pytest.MonkeyPatch, after: View) -> Bench:
    """Return a source matcher that has prepared view `after` but not yet deleted its stale subscriptions."""
    monkeypatch.setattr(pace, "STEP_US", 1)
    bench = source()
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    bench.after = after
    bench.prepare()
    for by in (AP4, AP6):
        bench.tell(by, Mark(3))
    return bench


def test_a_group_may_come_back_while_it_is_being_swept_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """The incoming copies have the same versions as the stale entries, and omit one subscription."""
    bench = sweeping(monkeypatch, view(3, access_points=(4, 6), exit_points=(0, 2)))
    monkeypatch.setattr(transfer, "TAKE_US", 0)
    first = len(STAYS) + 1
    copies = [change(number, one) for number, one in enumerate(MOVES[:-1], start=first)]
    bench.tell(M1, GroupCopy.of(3, copies))
    bench.change(change(90, MOVES[1], None), epoch=2, by=AP6)
    assert bench.drain() == [Again(rest=True)]
    assert len(bench.machine.table) == len(STAYS) + len(MOVES) - 1, "the turn of one has not come"
    assert bench.hits(2) == set(STAYS)
    assert bench.rest() == []
    assert bench.hits(3, (0,)) == {*STAYS, *MOVES[:-1]} - {MOVES[1]}
    check_index(bench.machine.index)


def test_it_is_not_ready_before_what_is_in_the_way_is_swept_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ready waits only for the cleanup of the one returning key group, not for the other stale subscriptions."""
    back = key_group(MOVES[3])
    owners = u16(TWO.owners).copy()
    owners[back] = 0
    bench = sweeping(monkeypatch, View(Epoch(3), TWO.members, owners.tobytes()))
    bench.tell(M1, GroupsEnd(3, 0, 0))
    assert bench.drain() == [Send(COORDINATOR_PEER, Ready(3, 0, 0)), Again(rest=True)]
    assert {one for one, _ in table_rows(bench.machine.table)} == {*STAYS, *MOVES} - {MOVES[3]}
    assert bench.hits(3) == bench.hits(2) == set(STAYS)
    assert bench.rest() == []
    assert {one for one, _ in table_rows(bench.machine.table)} == set(STAYS)


def test_nothing_waits_for_what_stays_away(monkeypatch: pytest.MonkeyPatch) -> None:
    after = view(3, access_points=(4, 6), exit_points=(0, 2, 3), matchers=(0, 1), owners=TWO.owners)
    bench = sweeping(monkeypatch, after)
    assert bench.drain() == [Send(COORDINATOR_PEER, Ready(3, 0, 0)), Again(rest=True)]
    assert len(bench.machine.table) == len(STAYS) + len(MOVES) - 1


def copying(*, is_urgent: bool) -> Bench:
    """Return a source matcher that has begun to send 100 subscriptions."""
    bench = Bench()
    bench.change(*[change(number, one) for number, one in enumerate(ids(2048, 4096, 100), start=1)])
    bench.tell(COORDINATOR_PEER, TWO.prepare(is_urgent=is_urgent))
    bench.tell(AP4, Mark(2))
    return bench


@pytest.mark.parametrize(("is_urgent", "count"), [(False, 2), (True, 40)])
def test_a_saturated_cluster_copies_in_long_steps_with_brief_pauses(monkeypatch, is_urgent, count) -> None:
    monkeypatch.setattr(transfer, "SEND_US", 500)
    *copies, again = copying(is_urgent=is_urgent).drain()
    assert sum(len(one.message.entries()) for one in copies) == count
    assert again == Again(rest=True, is_urgent=is_urgent, receivers=(M1,))


def test_a_new_matcher_takes_longer_steps_than_one_that_publications_wait_for() -> None:
    budgets = [pace.BackgroundPace().budget_us(1, 0, is_filling=one) for one in (False, True)]
    assert budgets == [pace.STEP_US, pace.FILLING_STEPS * pace.STEP_US]


def test_a_recovery_ends_the_urgency(monkeypatch) -> None:
    monkeypatch.setattr(pace, "STEP_US", 1)
    bench = copying(is_urgent=True)
    bench.tell(COORDINATOR_PEER, Recover(3, list(TWO.members), TWO.owners, []))
    assert bench.drain() == [Again(rest=True)]


def test_a_step_that_other_work_has_delayed_gains_a_share_of_the_delay(monkeypatch) -> None:
    monkeypatch.setattr(transfer, "SEND_US", 1000)
    bench, counts, now_us = copying(is_urgent=False), [], 0
    for elapsed_ms in (9000, 10, 55, 9000):
        now_us += 1000 * elapsed_ms
        counts.append(len(bench.machine.handle(RoundEnded(now_us=now_us))) - 1)
    assert counts == [1, 1, 11, 20]


def test_a_step_gains_nothing_from_the_previous_step_and_its_pause(monkeypatch) -> None:
    monkeypatch.setattr(transfer, "SEND_US", 1000)
    bench, counts, now_us = copying(is_urgent=False), [], 1
    for delay_ms in (0, 55, 10, 10):
        step_ms = 3 * counts[-1] if counts else 0  # three times the estimate
        now_us += 1000 * (2 * step_ms + delay_ms)
        counts.append(len(bench.machine.handle(RoundEnded(now_us=now_us, step_ns=step_ms * 10**6))) - 1)
    assert counts[1] > 5
    assert counts[2:] == [1, 1]


def test_a_long_step_follows_the_measured_time(monkeypatch) -> None:
    monkeypatch.setattr(transfer, "SEND_US", 1000)
    bench, counts = copying(is_urgent=True), []
    for step_ms in (0, 200, 20, 1, 60_000):
        counts.append(len(bench.machine.handle(RoundEnded(now_us=1, step_ns=step_ms * 10**6))) - 1)
    assert counts == [20, 2, 2, 20, 1]


def test_a_leaver_ends_its_streams_and_goes_when_all_it_sent_is_taken() -> None:
    before, after = TWO, view(2, access_points=(4, 6), exit_points=(0, 2), matchers=(0,))
    bench = Bench(1, View(ONE.epoch, before.members, before.owners), after).prepare()
    ends = [Send(Peer(EXIT_POINT, slot), StreamEnd(1, 6, 1)) for slot in (0, 2)]
    assert bench.switch()[:-1] == ends, "the other matcher ends those of access point 4"
    assert bench.tell(COORDINATOR_PEER, Retire(2)) == [Send(COORDINATOR_PEER, Settled(2)), Flush()]
    assert bench.rest() == []


def test_counters_report_what_was_copied() -> None:
    bench = target()
    bench.rest()
    assert bench.machine.gauges()["entries_copied"] == len(MOVES), "the coordinator sees the progress"
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    gauges: dict[str, Any] = bench.machine.gauges()
    assert (gauges["entries_copied"], gauges["bytes_copied"]) == (len(MOVES), len(MOVES) * len(FORM))
    assert gauges["subscription_bytes"] == len(MOVES) * len(FORM)


def test_a_batch_of_neither_epoch_is_a_broken_invariant() -> None:
    bench = source()
    with pytest.raises(AssertionError, match="serves 1 and 2, not 3"):
        bench.hits(3)
    bench.switch()
    bench.tell(COORDINATOR_PEER, Retire(2))
    with pytest.raises(AssertionError, match="serves epoch 2, a batch is of 1"):
        bench.hits(1)

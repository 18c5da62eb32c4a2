"""Tests that GroupTransfer copies key groups between matchers exactly, in any message order and in bounded steps."""

import random
from collections import deque
from typing import Any

import pytest

from cluster.matcher import transfer as module
from cluster.matcher.leftovers import Leftovers
from cluster.matcher.pace import STEP_US
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.matcher.transfer import GroupTransfer
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    Broadcast,
    Failed,
    GroupCopy,
    GroupsEnd,
    Instruction,
    Peer,
    Ready,
    Send,
    SubscriptionChange,
)
from cluster.view import View, key_group
from tests.support.cluster.views import grid_view, view

BEFORE = view(1, access_points=(4, 5), matchers=(0,))
AFTER = view(2, access_points=(4, 5), matchers=(0, 1))


def of_group(low: int, high: int) -> list[int]:
    """Return some subscriptions with groups in [low, high)."""
    return [number for number in range(20_000) if low <= key_group(number) < high]


STAYS, MOVES = of_group(0, 2048), of_group(2048, 4096)


class Side:
    """A minimal matcher without an index: a subscription table, a GroupTransfer and the changes applied."""

    def __init__(self, slot: int, before: View = BEFORE, after: View = AFTER) -> None:
        self.slot = slot
        self.table = SubscriptionTable()
        self.applied: list[SubscriptionChange] = []
        self.leftovers = Leftovers()
        self.transfer = GroupTransfer(slot, before, after, self.table, self.leftovers, self.apply)

    def put(self, *subscriptions: int, change: int = 1, form: bytes = b"form") -> None:
        for subscription in subscriptions:
            self.table.put(key_group(subscription), SubscriptionChange(change, subscription, form))

    def apply(self, entry: SubscriptionChange, group: int) -> None:
        assert group == key_group(entry.subscription)
        self.applied.append(entry)

    def mark(self, *access_points: int) -> None:
        for access_point in access_points:
            self.transfer.mark(access_point)

    def step(self, budget_us: int = STEP_US) -> tuple[list[Any], bool]:
        """Run one transfer step. Return the (recipient, message) pairs and whether work remains."""
        out: list[Instruction] = []
        self.transfer.step(budget_us, out)
        return messages(out), self.transfer.has_work

    def all_steps(self) -> list[Any]:
        sent, more = self.step()
        while more:
            out, more = self.step()
            sent += out
        return sent


def messages(out: list[Instruction]) -> list[Any]:
    sent: list[Any] = []
    for one in out:
        assert isinstance(one, Send | Broadcast)
        sent += [(peer, one.message) for peer in ([one.peer] if isinstance(one, Send) else one.peers)]
    return sent


def copied(sent: list[Any]) -> list[int]:
    """Return the subscription ids in the GroupCopy messages."""
    return [entry.subscription for _, message in sent if isinstance(message, GroupCopy) for entry in message.entries()]


def change(number: int, subscription: int, form: bytes | None = b"new") -> SubscriptionChange:
    return SubscriptionChange(number, subscription, form)


def test_who_gives_what_to_whom_is_in_the_views() -> None:
    source, target = Side(0), Side(1)
    assert source.transfer.targets == {group: [1] for group in range(2048, 4096)}
    assert target.transfer.sources == dict.fromkeys(range(2048, 4096), 0)
    assert source.transfer.sources == target.transfer.targets == {}
    assert source.transfer.mixes
    assert target.transfer.mixes
    assert not Side(0, BEFORE, view(2, access_points=(4,), matchers=(0,))).transfer.mixes


def test_the_first_mark_begins_the_copy_of_what_moves() -> None:
    source = Side(0)
    source.put(*MOVES[:5], *STAYS[:5])
    assert source.step() == ([], False)
    source.mark(5)
    sent, more = source.step()
    assert sorted(copied(sent)) == sorted(MOVES[:5])
    assert {peer for peer, _ in sent} == {Peer(MATCHER, 1)}
    assert not more
    assert source.step() == ([], False), "no end before the last mark"


def test_the_end_reports_what_was_sent() -> None:
    source = Side(0)
    source.put(*MOVES[:50])
    source.mark(4, 5)
    sent = source.all_steps()
    (end,) = [message for _, message in sent if isinstance(message, GroupsEnd)]
    assert end.entries == 50
    assert sent[-1] == (COORDINATOR_PEER, Ready(2, 0, 0)), "of what came here there is nothing"


def test_a_change_on_an_unmarked_lane_is_sent_on_and_one_behind_a_mark_is_not() -> None:
    source = Side(0)
    moving, stays = MOVES[0], STAYS[0]
    assert source.transfer.changed(4, change(7, moving), key_group(moving)) == [], "not begun: the copy will hold it"
    source.mark(4)
    out = source.transfer.changed(4, change(8, moving), key_group(moving))
    assert out == [], "the access point tells the other owner itself"
    out = source.transfer.changed(5, change(9, moving), key_group(moving))
    assert out == [Broadcast((Peer(MATCHER, 1),), GroupCopy.of(2, [change(9, moving)]))]
    removal = source.transfer.changed(5, change(10, moving, None), key_group(moving))
    assert removal == [Broadcast((Peer(MATCHER, 1),), GroupCopy.of(2, [change(10, moving, None)]))]
    assert source.transfer.changed(5, change(11, stays), key_group(stays)) == []
    source.mark(5)
    assert source.transfer.changed(5, change(12, moving), key_group(moving)) == []


def test_a_chunk_is_encoded_once_for_all_its_targets() -> None:
    source = Side(0, grid_view([[0]]), grid_view([[slot] for slot in range(8)], 2))
    source.put(*MOVES[:100])
    source.mark(9)
    out: list[Instruction] = []
    left_us = source.transfer.step(STEP_US, out)
    (chunk,) = out
    assert isinstance(chunk, Broadcast)
    assert chunk.peers == source.transfer.receivers == tuple(Peer(MATCHER, slot) for slot in range(1, 8))
    assert left_us == STEP_US - 100 * module.SEND_US


def test_targets_with_different_key_groups_take_turns() -> None:
    source = Side(0, BEFORE, view(2, access_points=(4, 5), matchers=(0, 1, 2)))
    source.put(*MOVES, *STAYS)
    source.mark(4)
    assert [peer.slot for peer, _ in source.step(4 * module.CHUNK_US)[0]] in ([1, 2, 1, 2], [2, 1, 2, 1])


def test_a_large_key_group_is_sent_in_several_chunks() -> None:
    source = Side(0)
    same = [one for one in MOVES if key_group(one) == key_group(MOVES[0])]
    source.put(*same, form=bytes(200_000))
    source.mark(4)
    assert len(same) > 1
    assert [copied([one]) for one in source.all_steps()] == [[one] for one in same]


def test_a_source_sends_everything_to_each_new_copy_and_keeps_it() -> None:
    source = Side(0, grid_view([[0]], access_points=(4, 5)), grid_view([[0], [1], [2]], 2, access_points=(4, 5)))
    source.put(MOVES[0])
    source.mark(4)
    targets = [Peer(MATCHER, 1), Peer(MATCHER, 2)]
    assert [(peer, copied([(peer, message)])) for peer, message in source.all_steps()] == [
        (target, [MOVES[0]]) for target in targets
    ]
    late = change(9, STAYS[0])
    assert source.transfer.changed(5, late, key_group(STAYS[0])) == [Broadcast(tuple(targets), GroupCopy.of(2, [late]))]
    assert (source.transfer.lost, source.transfer.mixes) == ([], False)


def test_a_newcomer_among_the_access_points_is_not_waited_for() -> None:
    source = Side(0)
    source.put(MOVES[0])
    source.mark(6)
    assert copied(source.all_steps()) == [MOVES[0]]
    assert source.transfer.changed(6, change(9, MOVES[0]), key_group(MOVES[0])) == []
    source.mark(4)
    assert source.step() == ([], False)
    source.mark(5)
    assert [type(message) for _, message in source.step()[0]] == [GroupsEnd, Ready]


def test_what_is_removed_before_its_turn_is_not_copied() -> None:
    source = Side(0)
    source.put(*MOVES[:10])
    source.mark(4)
    source.table.remove(key_group(MOVES[3]), MOVES[3])
    assert sorted(copied(source.all_steps())) == sorted(set(MOVES[:10]) - {MOVES[3]})


def leave_over(side: Side, *subscriptions: int) -> None:
    """Mark these subscriptions as stale entries that must be deleted before the transfer can finish."""
    for one in subscriptions:
        side.leftovers.add(key_group(one), [one])
    side.leftovers.prioritise({key_group(one) for one in subscriptions})


def test_what_is_not_in_force_any_more_is_not_copied_and_holds_the_end_up_while_it_is_in_the_way() -> None:
    source, target = Side(0), Side(1)
    source.put(*MOVES[:10])
    leave_over(source, *MOVES[3:5])
    leave_over(target, MOVES[5])
    source.mark(4, 5)
    target.mark(4, 5)
    sent = source.all_steps()
    assert sorted(copied(sent)) == sorted({*MOVES[:10]} - {*MOVES[3:5]})
    assert not any(isinstance(message, GroupsEnd | Ready) for _, message in sent)
    assert sorted(source.leftovers.pop()[1] for _ in range(len(source.leftovers))) == sorted(MOVES[3:5])
    end, ready = source.all_steps()
    assert isinstance(end[1], GroupsEnd)
    assert ready == (COORDINATOR_PEER, Ready(2, 0, 0))
    for _, message in [*sent, end]:
        (target.transfer.ended if isinstance(message, GroupsEnd) else target.transfer.arrived)(0, message)
    assert target.all_steps() == [], "in the next view it may be its own"
    target.leftovers.prioritise([])
    assert [type(message) for _, message in target.all_steps()] == [Ready]


def test_the_source_sends_everything_without_a_reply() -> None:
    source = Side(0)
    source.put(*MOVES)
    source.mark(4, 5)
    assert source.step(0) == ([], True)
    assert sorted(copied(source.all_steps())) == MOVES
    assert source.transfer.receivers == ()


@pytest.mark.parametrize("size", [4, 5000])
def test_a_step_has_a_bound_in_entries_sent_and_taken(size: int) -> None:
    form = bytes(size)
    source, target = Side(0), Side(1)
    source.put(*MOVES[:3000], form=form)
    source.mark(4, 5)
    sent, more = source.step()
    most = STEP_US // (module.SEND_US + size // module.SEND_BYTES_PER_US) + 1
    assert most - 1 <= len(copied(sent)) <= most
    assert more
    assert all(len(message.encoded_entries) < 110_000 for _, message in sent)
    entries = [change(1, subscription, form) for subscription in MOVES[:1000]]
    target.transfer.arrived(0, GroupCopy.of(2, entries))
    answers, more = target.step()
    most = STEP_US // (module.TAKE_US + size // module.TAKE_BYTES_PER_US) + 1
    assert most - 1 <= len(target.applied) <= most
    assert answers == []
    assert more


def test_the_target_is_ready_when_all_marks_are_in_and_all_is_applied() -> None:
    source, target = Side(0), Side(1)
    source.put(*MOVES[:250])
    source.mark(4, 5)
    sent = [message for peer, message in source.all_steps() if peer == Peer(MATCHER, 1)]
    for message in sent[:-1]:
        target.transfer.arrived(0, message)
    target.mark(4)
    assert target.all_steps() == []
    assert len(target.applied) == 250
    target.transfer.ended(0, sent[-1])
    assert target.step() == ([], False), "a mark is missing"
    target.mark(5)
    assert target.step() == ([(COORDINATOR_PEER, Ready(2, 250, 250 * 4))], False)
    assert target.step() == ([], False), "said once"


def test_an_end_that_overtakes_the_work_is_waited_for() -> None:
    source, target = Side(0), Side(1)
    source.put(*MOVES[: STEP_US // module.TAKE_US + 50])
    source.mark(4, 5)
    target.mark(4, 5)
    for peer, message in source.all_steps():
        if peer == Peer(MATCHER, 1):
            (target.transfer.ended if isinstance(message, GroupsEnd) else target.transfer.arrived)(0, message)
    first, more = target.step()
    assert more
    assert not any(isinstance(message, Ready) for _, message in first)
    assert isinstance(target.all_steps()[-1][1], Ready)


def test_without_anything_to_move_it_is_ready_with_the_last_mark() -> None:
    side = Side(0, BEFORE, view(2, access_points=(4, 5), matchers=(0,), exit_points=(1,)))
    side.put(*MOVES[:10])
    side.mark(4)
    assert side.step() == ([], False)
    side.mark(5)
    assert side.step() == ([(COORDINATOR_PEER, Ready(2, 0, 0))], False)


@pytest.mark.parametrize("damage", ["lost", "doubled", "changed", "removed", "other version"])
def test_what_came_and_is_not_what_was_sent_fails(damage: str) -> None:
    source, target = Side(0), Side(1)
    source.put(*MOVES[:20])
    source.mark(4, 5)
    target.mark(4, 5)
    for peer, message in source.all_steps():
        if peer != Peer(MATCHER, 1):
            continue
        if isinstance(message, GroupsEnd):
            target.transfer.ended(0, message)
            continue
        entries = list(message.entries())
        first = entries[7]
        entries[7:8] = {
            "lost": [],
            "doubled": [first, first],
            "changed": [change(first.change, first.subscription, b"fork")],
            "removed": [change(first.change, first.subscription, None)],
            "other version": [change(first.change + 1, first.subscription, first.normal_form)],
        }[damage]
        target.transfer.arrived(0, GroupCopy.of(2, entries))
    ((peer, failed),) = [one for one in target.all_steps() if one[0] == COORDINATOR_PEER]
    assert isinstance(failed, Failed)
    assert failed.epoch == 2
    assert "received from matcher 0 do not match its checksum" in failed.reason
    assert target.all_steps() == []


def test_nothing_comes_after_the_end() -> None:
    target = Side(1)
    target.transfer.ended(0, GroupsEnd(2, 0, 0))
    with pytest.raises(AssertionError, match="matcher 0 sends more after the end"):
        target.transfer.arrived(0, GroupCopy.of(2, [change(1, MOVES[0])]))


@pytest.mark.parametrize("seed", range(15))
def test_any_interleaving_leaves_sources_and_targets_with_the_same(seed: int) -> None:
    """Some of three matchers are replaced while subscription changes arrive on marked and unmarked lanes.

    Each lane from an access point to a matcher is FIFO. No other ordering is guaranteed.
    """
    rng = random.Random(seed)
    before = view(1, access_points=(0, 1), matchers=(0, 1, 2))
    after = view(2, access_points=(0, 1), matchers=(1, 2, 3))
    sides = {slot: _Copy(slot, before, after) for slot in range(4)}
    truth: dict[int, tuple[int, bytes | None]] = {}
    subscriptions = rng.sample(MOVES + STAYS, 50)
    number = 0
    lanes: dict[tuple[str, int, int], deque[Any]] = {}

    def put(kind: str, sender: int, receiver: int, item: Any) -> None:
        lanes.setdefault((kind, sender, receiver), deque()).append(item)

    def perform(slot: int, out: list[Any]) -> None:
        for peer, message in out:
            if peer == COORDINATOR_PEER:
                assert isinstance(message, Ready), message
                ready.add(slot)
            else:
                put("m", slot, peer.slot, message)

    ready: set[int] = set()
    marked: set[int] = set()
    left = 150
    slow = rng.choice(["a", "m", ""])  # delay lanes from access points (a), between matchers (m), or neither
    while len(ready) < 4 or lanes or left:
        if left and rng.random() < 0.4:
            left -= 1
            number += 1
            subscription = rng.choice(subscriptions)
            # All changes of one client go through the same access point.
            access_point = subscription % 2
            one = change(number, subscription, None if rng.random() < 0.3 else b"%d" % number)
            truth[subscription] = (number, one.normal_form)
            owners = {before.holders(subscription)[0]} | (
                {after.holders(subscription)[0]} if access_point in marked else set()
            )
            for owner in owners:
                put("a", access_point, owner, one)
        if left < 50 and len(marked) < 2 and rng.random() < 0.04:
            access_point = rng.choice([one for one in (0, 1) if one not in marked])
            marked.add(access_point)
            for slot in range(4):
                put("a", access_point, slot, "mark")
        if lanes and rng.random() < 0.55:
            lane = rng.choice(sorted(lanes))
            if lane[0] == slow and rng.random() < 0.9:
                continue
            kind, sender, receiver = lane
            item = lanes[lane].popleft()
            if not lanes[lane]:
                del lanes[lane]
            side = sides[receiver]
            if kind == "a" and item == "mark":
                side.transfer.mark(sender)
            elif kind == "a":
                group = key_group(item.subscription)
                side.apply(item, group)
                out = side.transfer.changed(sender, item, group)
                perform(receiver, messages(out))
            elif isinstance(item, GroupCopy):
                side.transfer.arrived(sender, item)
            else:
                side.transfer.ended(sender, item)
        slot = rng.randrange(4)
        perform(slot, sides[slot].step()[0])
    for subscription, (version, form) in truth.items():
        for owner in {before.holders(subscription)[0], after.holders(subscription)[0]}:
            row = sides[owner].table.rows_of(key_group(subscription)).get(subscription)
            assert (None if row is None else row.normal_form) == form, f"change {version} at matcher {owner}"


class _Copy(Side):
    """A Side that applies changes like a real matcher: the newer version wins, and removals leave tombstones."""

    def __init__(self, slot: int, before: View, after: View) -> None:
        super().__init__(slot, before, after)
        self.removed: dict[int, int] = {}

    def apply(self, entry: SubscriptionChange, group: int) -> None:
        row = self.table.rows_of(group).get(entry.subscription)
        if entry.change <= (self.removed.get(entry.subscription, -1) if row is None else row.change):
            return
        if entry.normal_form is None:
            self.table.remove(group, entry.subscription)
            self.removed[entry.subscription] = entry.change
        else:
            self.table.put(group, entry)

"""When the exit points are asked for a cut, and the stamp at which a subscription stops reading a cut."""

from unittest.mock import Mock

import pytest

from cluster.connection_point.past.cuts import REPEAT_MS, CutRequests
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.messages import CutDone
from tests.support.cluster.views import view


@pytest.mark.parametrize(
    ("highest", "sealed_us", "until"), [((5, 700), None, (5, 700)), ((4, 700), None, (5, 0)), ((5, 700), 300, (5, 300))]
)
def test_a_cut_ends_at_the_synced_stamp_or_where_a_full_disk_has_stopped_sealing(highest, sealed_us, until):
    out, clocks = [], Mock(highest=highest, after=lambda _, action: action())
    cuts = CutRequests(Clock(), Membership(0, view(5, connection_points=(0, 1), exit_points=(0, 1))), out, clocks)
    cuts.begin(is_read=True)
    assert [cuts.answered(slot, CutDone(5, 1, {})) for slot in (0, 1)] == [None, None]
    assert [one.message.commits for one in out] == [False, False, True, True]
    assert cuts.answered(0, CutDone(5, 2, {0: 8}, sealed_us is not None, sealed_us or 0)) is None
    assert (cuts.answered(1, CutDone(5, 2, {1: 9})), cuts.until) == ({0: 8, 1: 9}, until)


def staggered(exit_points):
    out, clock, membership = [], Clock(), Membership(0, view(5, exit_points=tuple(range(exit_points))))
    cuts = CutRequests(clock, membership, out, Mock())
    cuts.begin(is_read=False, is_staggered=True)
    return cuts, out, clock, membership


@pytest.mark.parametrize(("count", "sizes"), [(1, [1]), (3, [1] * 3), (9, [2] + [1] * 7), (32, [4] * 8)])
def test_a_staggered_cut_asks_the_exit_points_in_turns(count, sizes):
    cuts, out, clock, _ = staggered(count)
    ends = []
    for size in sizes:
        assert len(out) == size
        ends += [cuts.answered(peer.slot, CutDone(5, 1, {peer.slot: 7})) for peer, _ in out]
        out.clear()
        clock.now_ms += REPEAT_MS
        cuts.tick()
    assert ends == [None] * (count - 1) + [dict.fromkeys(range(count), 7)]
    assert not out


def test_a_hurried_cut_asks_all_the_others_once():
    cuts, out, _, _ = staggered(4)
    cuts.answered(0, CutDone(5, 1, {0: 7}))
    cuts.hurry()
    cuts.hurry()
    assert [peer.slot for peer, _ in out] == [0, 1, 2, 3]


def test_a_cut_that_a_view_change_has_cancelled_is_repeated_without_turns():
    cuts, out, clock, membership = staggered(4)
    membership.view = view(6, exit_points=(1, 2, 3))
    clock.now_ms += REPEAT_MS
    cuts.tick()
    assert [(peer.slot, cut.epoch) for peer, cut in out] == [(0, 5), (1, 6), (2, 6), (3, 6)]

"""The stamp at which a subscription stops reading a cut."""

from unittest.mock import Mock

import pytest

from cluster.connection_point.past.cuts import CutRequests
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

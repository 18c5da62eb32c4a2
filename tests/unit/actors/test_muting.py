"""Only a condition can announce a change of severity, after which a sink owes the real end even during a mute."""

import time
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from actors.services.sinks.muting import MutingDestination
from cluster.client import Notification
from cluster.conditions.mutes import Mute, MuteState
from cluster.wire.frames import Facts
from cluster.wire.results import NAME_ATTRIBUTE, NOTE_ATTRIBUTE, SEVERITY_NOTE
from tests.support.conversation import conversation


@pytest.mark.parametrize(("publisher", "sent"), [("condition/c", [1, 3]), ("device", [1])])
@conversation
async def test_a_note_in_a_reading_does_not_lift_a_mute(publisher, sent):
    now_us = time.time_ns() // 1000
    admin = Mock(_mute_state=AsyncMock(return_value=MuteState([Mute("all", "", {}, time.time() + 3600)])))
    source, inner = Mock(admin=AsyncMock(return_value=admin), has_rule=True, subject=()), AsyncMock()
    muting = MutingDestination("sink", inner, source, print, ignores_mutes=False)
    results = [("left", {NOTE_ATTRIBUTE: SEVERITY_NOTE}), ("entered", {}), ("left", {})]
    for number, (what, note) in enumerate(results, 1):
        payload, facts = msgspec.msgpack.encode({NAME_ATTRIBUTE: "c"} | note), Facts(number, what, ["key"], now_us)
        await muting.write(
            [Notification((publisher, 1, now_us), number, payload, (), 0, position=number, _facts=facts)]
        )
    assert [call.args[0][0].sequence for call in inner.write.call_args_list] == sent

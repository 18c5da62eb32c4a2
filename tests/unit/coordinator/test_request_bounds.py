"""Boundary values in admin requests: the minimum and maximum are accepted, and values beyond them are rejected."""

import json
from typing import Any

import pytest

from cluster.coordinator.target import MAX_SLOTS
from cluster.messages import (
    CONNECTION_POINT,
    MATCHER,
    OPERATOR,
    Answer,
    OperatorRequest,
    Peer,
    Received,
    Report,
    Send,
    SessionOpened,
    client_key,
    subscription_id,
)
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.messages.operators import BUSIEST_MAX
from cluster.metrics.busiest import REPORTED
from tests.unit.coordinator.support import serving

CLIENT = client_key(0, 1)
ROOF = {"client_id": "roof"}


def asked(command: str, arguments: dict[str, Any]) -> Answer | None:
    """Return the coordinator's answer, or None if it forwarded the request."""
    machine = serving()
    machine.handle(Received(Peer(CONNECTION_POINT, 0), SessionOpened("roof", CLIENT, 1)))
    busiest = [(subscription_id(CLIENT, number), 10_000) for number in range(BUSIEST_MAX + 1)]
    for at_ms in (1000, 2000):
        report = Report(at_ms, {"hits": at_ms}, {}, [], None, busiest=busiest)
        machine.handle(Received(Peer(MATCHER, 0), report))
    operator = Peer(OPERATOR, 0)
    out = machine.handle(Received(operator, OperatorRequest(command, json.dumps(arguments).encode())))
    answers = [one.message for one in out if isinstance(one, Send) and isinstance(one.message, Answer)]
    return answers[0] if answers else None


@pytest.mark.parametrize(
    ("command", "others", "name", "first", "last"),
    [
        ("busiest", {}, "top", 1, BUSIEST_MAX),
        ("plan", {}, "matchers", 1, MAX_SLOTS),
        ("why", ROOF, "number", 0, (1 << SUBSCRIPTION_BITS) - 1),
        ("why", ROOF, "sequence", 0, (1 << 64) - 1),
    ],
)
def test_the_first_and_the_last_are_allowed_and_none_beyond(
    command: str, others: dict[str, Any], name: str, first: int, last: int
) -> None:
    for allowed in (first, first + 1, last - 1, last):
        answer = asked(command, others | {name: allowed})
        assert answer is None or answer.error == "", allowed
    for refused in (first - 1, last + 1):
        answer = asked(command, others | {name: refused})
        assert answer is not None
        assert str(refused) in answer.error


def test_as_many_are_named_as_are_asked_for() -> None:
    assert REPORTED >= BUSIEST_MAX, "else fewer may be known than can be asked for"
    for top in (1, 2, BUSIEST_MAX):
        answer = asked("busiest", {"top": top})
        assert answer is not None
        assert len(json.loads(answer.document)["subscriptions"]) == top

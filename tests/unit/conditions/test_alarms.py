"""A result starts an alarm, ends it, or changes its severity."""

import pytest

from cluster.conditions.alarms import AlarmEffect, alarm_effect
from cluster.wire.results import NOTE_ATTRIBUTE, SEVERITY_NOTE

CHANGE, EDIT = {NOTE_ATTRIBUTE: SEVERITY_NOTE}, {NOTE_ATTRIBUTE: "the condition was changed"}


@pytest.mark.parametrize(
    ("what", "attributes", "effect"),
    [
        ("entered", None, ("start", "when")),
        ("silent", {"state": "entered"}, ("start", "silent")),
        ("left", EDIT, ("end", "when")),
        ("back", {}, ("end", "silent")),
        ("retired", {"state": "silent"} | EDIT, ("cancel", "silent")),
        ("full", {"state": "entered"}, ("cancel", "when")),
        ("left", CHANGE, ("change", "when")),
        ("retired", {"state": "silent"} | CHANGE, ("change", "silent")),
        ("entered", CHANGE, ("start", "when", True)),
        ("silent", CHANGE, ("start", "silent", True)),
        ("retired", None, ()),
        ("retired", {"state": "reading"}, ()),
        ("full", {"count": 1}, ()),
        ("reading", {"state": "silent"}, ()),
        ("report", CHANGE, ()),
    ],
)
def test_the_effect_of_a_result(what, attributes, effect):
    assert alarm_effect(what, attributes) == AlarmEffect(*effect)

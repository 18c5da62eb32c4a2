"""A list that is cut at a limit leaves `any` and `all` decidable for the other lists of its reading."""

import json
import random

import pytest

from cluster import parse
from cluster.language.cut_lists import CUT, WHOLE_LISTS, whole_lists
from cluster.payloads.flattening import drop_excess, flattened
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from tests.support.rules.computed_filters import indexed


def test_a_waveform_does_not_hide_that_all_cells_are_sound():
    payload = {"pack": {"wave": [1] * 300, "cells": [3.3, 3.4]}, "rx": [{"rssi": -80}]}
    reading = PayloadReader().attributes("t", json.dumps(payload).encode())
    filters = [parse(one) for one in ("not any(pack.cells) < 3", "all(rx.*.rssi) < 0", "all(pack.wave) > 0")]
    assert [one.evaluate(reading) for one in filters] == [True, True, None]
    assert indexed(filters, [reading]) == [[0], [0], []]
    assert len(reading) == 256


@pytest.mark.parametrize("cells", ["4, NaN", "-Infinity, 4", "4, NaN, 4"])
def test_a_broken_element_leaves_its_list_undecided(cells):
    reading = PayloadReader().attributes("t", b'{"cells": [%b], "fans": [1], "n": 1}' % cells.encode())
    filters = [parse(one) for one in ("all(cells) > 3", "not any(cells) < 3", "any(cells) > 3", "all(fans) > 0")]
    drop_excess(reading, [WHOLE_LISTS, "n"], 1)
    assert [one.evaluate(reading) for one in filters] == [None, None, True, True]
    assert indexed(filters, [reading]) == [[], [], [0], [0]]
    assert CUT not in reading
    assert WHOLE_LISTS in str(filters[0].explain(reading))


def test_a_broken_value_beside_complete_lists_adds_no_attribute():
    assert flattened({"a": float("nan"), "b": [float("nan")], "c": [1]}).found == {"c.0": 1}


def test_every_split_reading_shows_that_a_list_of_its_envelope_was_cut():
    payload = {"tags": ["a", "b" * 20_000], "object": [{"cells": [4]}] * 3}
    reader = PayloadReader((PayloadRule(preset="chirpstack", split=True),))
    readings = reader.readings("application/1/device/2/event/up", json.dumps(payload).encode())
    for text, truth in (("all(tags) == 'a'", None), ("any(tags) == 'a'", True), ("all(cells) > 3", True)):
        assert [parse(text).evaluate(one) for one in readings] == [truth] * 3


def test_a_reading_that_is_cut_twice_has_no_whole_lists():
    assert WHOLE_LISTS not in flattened({CUT: 1, WHOLE_LISTS: "wave", "cells": [1], "wave": [1] * 300}).found


def test_a_list_that_is_named_as_whole_has_all_its_elements():
    rng, named = random.Random(0), 0

    def value(depth):
        if not depth or rng.random() < 0.3:
            return rng.choice((1, 2, 3, "x" * 40))
        members = [value(depth - 1) for _ in range(rng.randrange(5))]
        return members if rng.random() < 0.6 else dict(zip("ab7c", members, strict=False))

    for _ in range(300):
        payload, capacity = {name: value(3) for name in ("a", "ab", "c")}, rng.randrange(4, 30)
        reading = flattened(payload, capacity, 30).found
        assert len(reading) <= capacity - 2
        drop_excess(reading, reversed(reading), rng.randrange(3))
        lost = flattened(payload).found.keys() - reading.keys()
        for name in whole_lists(reading):
            named += 1
            assert not any(one.startswith(f"{name}.{at}") for one in lost for at in range(8)), payload
    assert named > 20

"""A list that is cut at a limit leaves `any` and `all` decidable for the other lists of its reading."""

from __future__ import annotations

import json
import random

from cluster import parse
from cluster.helpers.cut_lists import CUT, WHOLE_LISTS, whole_lists
from cluster.payloads.flattening import drop_excess, flattened
from cluster.payloads.reader import PayloadReader
from tests.support.rules.computed_filters import indexed


def test_a_waveform_does_not_hide_that_all_cells_are_sound():
    payload = {"pack": {"wave": [1] * 300, "cells": [3.3, 3.4]}, "rx": [{"rssi": -80}]}
    reading = PayloadReader().attributes("t", json.dumps(payload).encode())
    filters = [parse(one) for one in ("not any(pack.cells) < 3", "all(rx.*.rssi) < 0", "all(pack.wave) > 0")]
    assert [one.evaluate(reading) for one in filters] == [True, True, None]
    assert indexed(filters, [reading]) == [[0], [0], []]
    assert len(reading) == 256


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

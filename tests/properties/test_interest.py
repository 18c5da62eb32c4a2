"""The overlap test and the boxes never miss a filter that an announced reading matches."""

import random

import pytest

from cluster.interest.announcement import Announcement
from cluster.interest.boxes import Boxes, filter_box, source_box
from cluster.language import conjunction_holds
from tests.support.rules.filters import filters, near_values
from tests.support.selection import seeds


@pytest.mark.full(after=1)
@pytest.mark.parametrize("seed", seeds(2, 60))
def test_no_match_is_missed(seed):
    rng = random.Random(seed)
    conjunctions = [one for each in filters(seed, 60, 2) for one in each.normal_form[:3]]
    by_filter, by_source = Boxes(), Boxes()
    rows = [by_filter.add(filter_box(one), one) for one in conjunctions * 2]
    for row in rng.sample(rows[: len(conjunctions)], len(conjunctions)):  # moves the other rows within their columns
        by_filter.remove(row)
    matches = excluded = 0
    for each in filters(seed + 1000, 60, 2):
        optional = [name for name in sorted(each.attributes) if rng.random() < 0.4]
        announcement = Announcement(each.normal_form[:4], optional, is_open=rng.random() < 0.5)
        box = source_box(announcement)
        own, found = by_source.add(box, announcement), set(by_filter.search(box))
        candidates = [near_values(announcement.form, rng) for _ in range(30)]
        if not announcement.is_open:
            candidates = [{name: one[name] for name in announcement.names & one.keys()} for one in candidates]
        readings = [one for one in candidates if not announcement.misfit(one)]
        for row, conjunction in zip(rows[len(conjunctions) :], conjunctions, strict=True):
            if any(conjunction_holds(conjunction, one) for one in readings):
                matches += 1
                assert announcement.overlaps(conjunction), (each, optional, conjunction)
                assert row in found, (each, optional, conjunction)
                assert own in by_source.search(filter_box(conjunction)), (each, optional, conjunction)
            excluded += row not in found
    assert matches > 100
    assert excluded > 100

"""A match with a limit on its work covers a leading part of the batch, with exactly that part's hits."""

import pytest

from cluster import parse
from cluster.index import DecodedBatch, Index, ReusableBuffer, computing
from tests.support.cluster.index_check import check_index, hit_rows

PUBLICATIONS = [
    {"a": number % 50, "b": number % 7, "name": f"Sensor{number % 9}", "topic": f"x/{number % 5}/y", "big": 2**60}
    for number in range(200)
]
FILTERS = {
    "ranges": "a > {n} and b < 5",
    "strings": 'name contains "r{n}" and a > 3',
    "programs": "a - b * {n} > 0",
    "undecided programs": "big - a > {n}",
    "computed in Python": 'lower(name) == "sensor{n}"',
    "verified in Python": 'topic matches "+/{n}/y"',
}


def index_of(text):
    index = Index()
    for number in range(40):
        index.add(number, parse(text.format(n=number)).normal_form, number % 3)
    return index


@pytest.mark.parametrize("work_max", [0, 20_000])
@pytest.mark.parametrize("kind", FILTERS)
def test_the_parts_of_a_batch_add_up_to_the_whole(kind, work_max, monkeypatch):
    monkeypatch.setattr(computing, "PART_BYTES", 150)
    whole, index, buffer = index_of(FILTERS[kind]), index_of(FILTERS[kind]), ReusableBuffer()
    expected = hit_rows(whole.match(DecodedBatch.of(PUBLICATIONS)))
    assert expected
    assert whole.matched == len(PUBLICATIONS)
    found, first = [], 0
    while first < len(PUBLICATIONS):
        hits = index.match(DecodedBatch.of(PUBLICATIONS[first:]), buffer, work_max)
        assert index.matched > 0
        assert 0 < index.match_ns < whole.match_ns
        assert index.matched < len(PUBLICATIONS)
        found += [(first + place, client, subscription) for place, client, subscription in hit_rows(hits)]
        first += index.matched
    assert found == expected
    check_index(index)


@pytest.mark.parametrize("kind", FILTERS)
def test_a_batch_within_the_limit_is_matched_whole(kind):
    index = index_of(FILTERS[kind])
    index.match(DecodedBatch.of(PUBLICATIONS), work_max=10**9)
    assert index.matched == len(PUBLICATIONS)
    index.match(DecodedBatch.of([]), work_max=10**9)
    assert (index.matched, index.match_ns) == (0, 0)

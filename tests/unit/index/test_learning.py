"""The index corrects a bad filing soon, and can start from another index's statistics. Costs are counted, not timed."""

import functools
import itertools
import random

import pytest

from bench import workloads
from cluster import parse
from cluster.index import DecodedBatch, Index, selectivity
from cluster.language.encoding import encode_normal

FILTERS = 4000
WELL_FILED = FILTERS / 50
"""The most verifications that a publication may waste. It wastes over ten times as many in a badly filed index."""


@functools.cache
def heavy():
    made = workloads.source("heavy", FILTERS, 1000, 1)
    return [encode_normal(workloads.form(one)) for one in made.conditions], made.publications()


def filled(index, forms):
    for number, form in enumerate(forms):
        index.add_encoded(number, form, 0)
    return index


def encoded(texts):
    return [encode_normal(parse(text).normal_form) for text in texts]


def waste(index, publications, batch=1000):
    """Match the publications, and return the mean number of wasted verifications."""
    before = index.wasted_verifications
    for part in itertools.batched(publications, batch, strict=False):
        index.match(DecodedBatch.of(list(part)))
    return (index.wasted_verifications - before) / len(publications)


def adopting(source):
    index = Index()
    index.adopt_statistics(source.export_statistics())
    return index


@pytest.mark.parametrize("batch", [1, 1000])
def test_a_new_index_learns_from_a_thousand_publications_in_batches_of_any_size(batch):
    forms, publications = heavy()
    index = filled(Index(), forms)
    assert waste(index, publications[:10]) > 5 * WELL_FILED
    waste(index, publications, batch)
    assert waste(index, publications[:100]) < WELL_FILED


def test_an_old_index_learns_new_attributes_as_soon():
    forms, publications = heavy()
    index = Index()
    others = DecodedBatch.of([{"other": 1}] * 1000)
    for _ in range(100):
        index.match(others)
    waste(filled(index, forms), publications)
    assert waste(index, publications[:100]) < WELL_FILED


def test_the_index_follows_each_shift_of_the_readings():
    # Each filter needs a high `a` and a high `b`. With an attribute of its own, it is filed under one of these alone.
    index = filled(Index(), encoded(f"a > {100 + one} and b > {100 + one} and c{one} > 0" for one in range(200)))
    rng = random.Random(1)
    for high, low in ["ab"] * 3 + ["ba", "ab", "ba"]:
        readings = [{high: rng.uniform(500, 600), low: rng.uniform(0, 50)} for _ in range(1000)]
        batch = DecodedBatch.of([one | {f"c{number}": 1 for number in range(200)} for one in readings[:100]])
        for _ in range(100):
            before = index.wasted_verifications
            index.match(batch)
        assert index.wasted_verifications - before < 10 * batch.count


def test_a_publication_pays_for_a_bounded_part_of_the_sweep():
    forms, publications = heavy()
    index = filled(Index(), forms)
    for publication in publications[:400]:
        index.match(DecodedBatch.of([publication]))
        assert index.match_ns < 2.5 * FILTERS * 50  # verifying every filter, and sweeping for as long


def test_a_sweep_that_saves_nothing_takes_little_time():
    forms, publications = heavy()
    index, batch = filled(Index(), forms), DecodedBatch.of(publications)
    costs = []
    for _ in range(12):  # a sweep is due in that time
        index.match(batch)
        costs.append(index.match_ns)
    assert max(costs[3:]) < 1.2 * min(costs)


def test_adopted_samples_file_ranges_well_from_the_start():
    forms, publications = heavy()
    source = filled(Index(), [*encoded(["unrelated > 1 and other == 2"]), *forms[:100]])  # shifts the attributes' ids
    waste(source, publications)
    index = filled(adopting(adopting(source)), forms)
    assert waste(index, publications[:20]) < 2 * WELL_FILED


@pytest.mark.parametrize("test", ['site == "north"', "site == -7", "site == 0.5", 'site starts_with "no"'])
def test_adopted_counts_avoid_a_predicate_that_is_always_true(test):
    # The sites make the first test look selective. No two filters are alike, so each is filed under one test.
    texts = [f"{test} and level{one % 50} > 90" for one in range(200)] + [f"site == {one + 1}" for one in range(200)]
    rng, site = random.Random(1), {"site == -7": -7, "site == 0.5": 0.5}.get(test, "north")
    publications = [{"site": site, f"level{rng.randrange(50)}": 5} for _ in range(500)]
    source = filled(Index(), encoded(texts))
    waste(source, publications)
    assert waste(filled(Index(), encoded(reversed(texts))), publications[:10]) > 3
    assert waste(filled(adopting(source), encoded(reversed(texts))), publications[:10]) == 0


def test_an_index_that_has_learnt_keeps_its_own_statistics():
    index, other = filled(Index(), encoded(["a > 1"])), filled(Index(), encoded(["b > 1"]))
    assert index.export_statistics() is None
    waste(index, [{"a": 1}])
    waste(other, [{"b": 1}])
    own = index.export_statistics()
    index.adopt_statistics(other.export_statistics())
    assert index.export_statistics() == own


def test_only_the_most_frequent_statistics_are_exported(monkeypatch):
    monkeypatch.setattr(selectivity, "ITEMS_MAX", 1)
    index = filled(Index(), encoded(['rare == "x"', 'usual == "seldom"', 'usual == "often"']))
    waste(index, [{"usual": "often"}] * 5 + [{"usual": "seldom", "rare": "x"}])
    exported = index.export_statistics()
    assert [word for word in (b"rare", b"usual", b"seldom", b"often") if word in exported] == [b"usual", b"often"]

"""Subscriptions share their computed values."""

import pytest

from bench import computed
from cluster.index import DecodedBatch, Index, computing
from cluster.language.filter import read_filter
from cluster.language.limits import DEFAULT_LIMITS
from cluster.language.terms import Term


def index_of(texts):
    index = Index()
    for number, text in enumerate(texts):
        index.add(number, read_filter(text, DEFAULT_LIMITS).normal_form, 0)
    return index


def matches(index, reading):
    return index.match(DecodedBatch.of([reading])).subscription.tolist()


@pytest.fixture
def calls(monkeypatch):
    """The terms that Python has evaluated."""
    found, compute = [], Term.compute
    monkeypatch.setattr(Term, "compute", lambda term, attributes: found.append(term) or compute(term, attributes))
    return found


@pytest.mark.parametrize(
    ("form", "reading", "wanted", "evaluated"),
    [
        ("a - b > {}", {"a": 5, "b": 3}, [0, 1], 0),
        ("a > b + {}", {"a": 5, "b": 3}, [0, 1], 0),
        ("a - b > {}", {"a": 2**60 + 2, "b": 2**60}, [0, 1], 1),
        ("lower(s) == 'x{}'", {"s": "X7"}, [7], 1),
        ("lower(state) == 'x{}'", {"other": "X7"}, [], 0),
        ("any(n) > {}", {"n.0": 1, "n.1": 2}, [0, 1], 0),
        ("all(n) > {}", {"n.0": 1, "n.1": 2}, [0], 0),
        ("lower(any(t)) in ('y', 'x{}')", {"t.0": "X3", "t.1": "x5"}, [3, 5], 2),
        ("a - b > {} and t matches 'x/+/y/#'", {"a": 5, "b": 3, "t": "x/1/y"}, [0, 1], 1),
    ],
)
def test_work_does_not_grow_with_the_subscriptions(calls, form, reading, wanted, evaluated):
    assert matches(index_of(map(form.format, range(50))), reading) == wanted
    assert len(calls) == evaluated


def test_a_formula_per_device_runs_only_for_that_device_and_later_filters_still_share(calls, monkeypatch):
    monkeypatch.setattr(computing, "MANY_PROGRAMS", 4)
    own = [f"device == {number} and level * {number} > 30" for number in range(50)]
    index = index_of(own + [f"site == 1 and a - b > {number}" for number in range(50)])
    assert matches(index, {"device": 40, "level": 1, "site": 1, "a": 5, "b": 3}) == [40, 50, 51]
    assert (len(calls), len(index._computations._programs)) == (2, 5)


def test_a_publisher_cannot_supply_a_computed_value():
    index = index_of(["a - b > 0"])
    (name,) = index._computations.used_by[0]
    assert matches(index, {name: 1}) == matches(index, {"\0=a - b": 1}) == []


def test_the_forms_of_the_benchmark_have_the_same_hits():
    assert computed.main(["--subscriptions", "100", "--hits", "5", "--repeats", "1"]) == 0

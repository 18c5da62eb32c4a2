"""Tests of Watermarks, which detect duplicate publications by sequence number."""

import random

import pytest

from cluster.wire.sequences import Watermarks


def test_a_sequence_at_or_below_the_watermark_is_a_duplicate() -> None:
    marks = Watermarks(10)
    p, q = ("p", 1, 5, 70), ("q", 1, 5, 71)
    assert marks.take([p, p, q], [1, 2, 1]) == set()
    assert marks.take([p, p, p, q, q], [1, 2, 3, 1, 2]) == {0, 1, 3}
    assert marks.take([p], [3]) == {0}
    assert (marks.upto(("p", 1)), marks.upto(("q", 1)), marks.upto(("r", 1))) == (3, 2, 0)


def test_instances_of_a_publisher_are_distinguished() -> None:
    marks = Watermarks(10)
    assert marks.take([("p", 1)], [9]) == set()
    assert marks.take([("p", 2)], [1]) == set()
    assert marks.take([("p", 1)], [9]) == {0}


def test_gaps_are_allowed_and_what_was_overtaken_may_come_no_more() -> None:
    marks = Watermarks(10)
    run = ("p", 1)
    assert marks.take([run] * 5, [4, 9, 7, 9, 10]) == {2, 3}
    assert not marks.raise_to(run, 8)
    assert marks.raise_to(run, 11)


def test_runs_of_one_publisher_that_alternate_are_distinguished_from_neighbours() -> None:
    """Rows of one run share a tuple object. A different tuple for the same publisher continues its sequence."""
    marks = Watermarks(10)
    first, other, second = ("p", 1, 5, 1), ("q", 1, 5, 2), ("p", 1, 6, 3)
    assert marks.take([first, other, second, first], [1, 1, 2, 2]) == {3}


def test_those_that_were_heard_last_are_remembered() -> None:
    marks = Watermarks(2)
    for name in ("a", "b"):
        marks.raise_to((name, 1), 5)
    marks.raise_to(("a", 1), 6)
    marks.raise_to(("c", 1), 1)
    assert len(marks) == 2
    assert (marks.upto(("a", 1)), marks.upto(("b", 1)), marks.upto(("c", 1))) == (6, 0, 1)


@pytest.mark.parametrize("seed", range(10))
def test_input_gives_the_same_result_however_it_is_split(seed: int) -> None:
    """Compare the columnar `take` with a one-at-a-time dictionary model, with retransmissions that start anywhere."""
    rng = random.Random(seed)
    model: dict[tuple[str, int], int] = {}
    marks, by_runs = Watermarks(1000), Watermarks(1000)
    for _ in range(60):
        runs = [(rng.choice("pqr"), rng.randint(1, 2), number) for number in range(rng.randint(1, 4))]
        of_run: list[tuple[str, int, int]] = []
        sequences: list[int] = []
        for run in runs:
            first = max(1, model.get(run[:2], 0) + rng.randint(-6, 3))
            for offset in range(rng.randint(1, 8)):
                of_run.append(run)
                sequences.append(first + offset)
        expected = set()
        for place, (run, sequence) in enumerate(zip(of_run, sequences, strict=True)):
            if sequence <= model.get(run[:2], 0):
                expected.add(place)
            else:
                model[run[:2]] = sequence
        assert marks.take(of_run, sequences) == expected
        assert by_runs.take_runs(runs, [run[2] for run in of_run], sequences) == expected
        assert list(by_runs.items()) == list(marks.items())
    assert all(marks.upto(key) == last for key, last in model.items())

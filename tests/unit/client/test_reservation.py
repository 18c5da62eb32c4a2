"""A reservation numbers publications without gaps or duplicates, wherever a thread is interrupted."""

import itertools
import sys

import pytest

from cluster.client.core.reservation import Reservation


@pytest.mark.parametrize(("count", "size", "sequences"), [(2, 99, [7, 8, 0]), (9, 19, [7, 0, 0]), (-1, 99, [0, 0, 0])])
def test_it_holds_no_more_than_its_space(count, size, sequences):
    reservation = Reservation(7, count, size)
    assert [reservation.add(name, 10) for name in "abc"] == sequences
    assert reservation.last_sequence == max(6, *sequences)
    assert reservation.close() == [name for name, sequence in zip("abc", sequences, strict=True) if sequence]
    assert (reservation.add("late", 0), reservation.last_sequence) == (0, max(6, *sequences))


def interleaved(first, second, step):
    """Run `second` before that bytecode of `first`. Return both results, or None if `first` is shorter."""
    steps, results = itertools.count(), []

    def trace(frame, event, _):
        frame.f_trace_opcodes = True
        if event == "opcode" and next(steps) == step:
            results.append(second())
        return trace

    former = sys.gettrace()
    sys.settrace(trace)
    try:
        results.insert(0, first())
    finally:
        sys.settrace(former)
    return results if len(results) == 2 else None


@pytest.mark.parametrize("names", [("a", "b"), ("a", "close"), ("close", "a")])
def test_every_interleaving_agrees_on_the_numbers(names):
    def action(reservation, name):
        return reservation.close if name == "close" else lambda: reservation.add(name, 1)

    outcomes = set()
    for step in itertools.count():
        reservation = Reservation(1, 5, 99)
        results = interleaved(action(reservation, names[0]), action(reservation, names[1]), step)
        if results is None:
            break
        by_name = dict(zip(names, results, strict=True))
        admitted = by_name.pop("close") if "close" in by_name else reservation.close()
        assert {name: sequence for name, sequence in by_name.items() if sequence} == {
            name: sequence for sequence, name in enumerate(admitted, 1)
        }
        outcomes.add(tuple(admitted))
    assert len(outcomes) == 2

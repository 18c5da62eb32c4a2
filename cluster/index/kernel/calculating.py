"""Runs the programs (`programs.py`) for the current publication, and stores their results as attributes.

The language calculates exactly with integers, and this code calculates with doubles. Both agree while every number is
below 2**53. A program that meets a larger number, or compares two values that are not numbers, is marked as undecided.
Python then supplies its value, and matches the batch again.
"""

from cluster.index.kernel import costs, programs
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.entries import BOOLEAN, DOUBLE, NIL
from cluster.index.kernel.layout import (
    A_BITS,
    A_KIND,
    A_NUMBER,
    H_PROGRAM_COUNT,
    H_PROGRAMS,
    H_UNDECIDED,
    LIVE,
    S_PRESENT,
    S_STACK,
)
from cluster.index.kernel.machine import bits_of, load64, load_double, store32, store64, store_double

_NAN = float("nan")
_EXACT_BELOW = 2.0**53
_UNDECIDED = -1


@compiled
def _run(m: int, program: int, stamp: int) -> tuple[int, float]:
    """Return the kind of a program's result, which is NIL if it is unknown, and the result."""
    stack = m + S_STACK
    top = 0.0  # NaN stands for a value that is not a number
    for step in range(load64(program + 8 * programs.STEPS)):
        at = program + 8 * programs.HEAD + 16 * step
        operation, argument = load64(at), load64(at + 8)
        if operation <= programs.CONSTANT:
            store_double(stack, top)
            stack += 8
            if operation == programs.CONSTANT:
                top = load_double(at + 8)
            elif load64(m + LIVE + 16 * argument) != stamp or load64(m + A_KIND + 8 * argument) == NIL:
                return NIL, 0.0
            else:
                is_number = BOOLEAN < load64(m + A_KIND + 8 * argument) <= DOUBLE
                top = load_double(m + A_NUMBER + 8 * argument) if is_number else _NAN
        elif operation == programs.ABSOLUTE:
            top = abs(top)
        else:
            stack -= 8
            left = load_double(stack)
            if operation == programs.COMPARE and left != left and top != top:
                return _UNDECIDED, 0.0
            if left != left or top != top or (operation == programs.DIVIDE and top == 0.0):
                return NIL, 0.0
            if operation == programs.COMPARE:
                outcome = programs.LESS if left < top else programs.GREATER if left > top else programs.SAME
                return BOOLEAN, 1.0 if outcome & argument else 0.0
            if operation <= programs.SUBTRACT:
                top = left + top if operation == programs.ADD else left - top
            else:
                top = left * top if operation == programs.MULTIPLY else left / top
        if abs(top) >= _EXACT_BELOW:
            return _UNDECIDED, 0.0
    return (DOUBLE if top == top else NIL), top


@compiled
def calculate(m: int, stamp: int, present: int) -> int:
    """Add the known results to the list S_PRESENT, and return its new length."""
    for index in range(load64(m + H_PROGRAM_COUNT)):
        program = load64(load64(m + H_PROGRAMS) + 8 * index)
        attribute = load64(program + 8 * programs.TARGET)
        if load64(m + LIVE + 16 * attribute) == stamp:  # Python has supplied the value
            continue
        costs.charge(m, costs.PROGRAM_STEP_NS * load64(program + 8 * programs.STEPS))
        kind, result = _run(m, program, stamp)
        if kind == _UNDECIDED:
            store64(program + 8 * programs.UNDECIDED, 1)
            store64(m + H_UNDECIDED, 1)
        elif kind != NIL:
            store64(m + LIVE + 16 * attribute, stamp)
            store64(m + A_KIND + 8 * attribute, kind)
            store64(m + A_BITS + 8 * attribute, bits_of(result) if kind == DOUBLE else int(result))
            store_double(m + A_NUMBER + 8 * attribute, result if kind == DOUBLE else _NAN)
            store32(m + S_PRESENT + 4 * present, attribute)
            present += 1
    return present

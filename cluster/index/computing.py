"""Runs each computation (`language/computations.py`) once per publication, for all subscriptions that use it.

Arithmetic and comparisons become programs for the compiled code. Python derives the other attributes, and those that
a program has left undecided, and adds them to a copy of the batch.

A fleet may have a formula per device, as in `device == "d17" and level * 1.017 > 30`. Once many computations run, one
that only a single subscription uses is therefore *deferred*: it runs only if the rest of that filter matches.
"""

import struct
from array import array
from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
import numpy as np

from cluster.index import kernels
from cluster.index.batch import BatchLimits, DecodedBatch
from cluster.index.kernel import layout, programs
from cluster.index.kernel.programs import GREATER, LESS, SAME
from cluster.index.memory import address
from cluster.language.computations import Computation
from cluster.language.expression import Absolute, Arithmetic, Compared, Constant, Node, PresentValue, children, walk

MANY_PROGRAMS, MANY_IN_PYTHON = 1024, 16
"""Computations are deferred from these numbers on, which each take some tens of microseconds per publication."""
UNDECIDED_BATCHES = 100
"""For how many batches Python replaces an undecided program. Trying it each time would match every batch twice."""
PART_BYTES = 1 << 20
IN_PYTHON_NS = 5000
"""The approximate time that Python takes to compute one value, or to verify one filter, for a publication."""

_UNLIMITED = BatchLimits(1 << 30, 0xFFFF, 1 << 30)
_ARITHMETIC = {"+": programs.ADD, "-": programs.SUBTRACT, "*": programs.MULTIPLY, "/": programs.DIVIDE}
_OUTCOMES = {"<": LESS, "<=": LESS | SAME, "==": SAME, "!=": LESS | GREATER, ">=": SAME | GREATER, ">": GREATER}


class _Program(NamedTuple):
    computation: Computation
    words: array[int]
    pinned: list[int]  # attribute ids


class Computations:
    """The computations of the index whose memory is `view`."""

    def __init__(self, view: np.ndarray) -> None:
        self._view, self._m = view, address(view)
        self.used_by: dict[int, tuple[str, ...]] = {}
        """The names of each subscription's computations."""
        self._uses: Counter[str] = Counter()
        self._in_python: dict[str, Computation] = {}
        self._programs: list[_Program] = []
        self._addresses = array("q")  # of `_programs`
        self._places: dict[str, int] = {}  # in `_programs`
        self._undecided: dict[str, Computation] = {}
        self._batches = 0

    def deferrable(self, computations: dict[str, Computation]) -> set[str]:
        """Return the names of a new filter's computations that should not run for every publication."""
        is_many = {True: len(self._programs) >= MANY_PROGRAMS, False: len(self._in_python) >= MANY_IN_PYTHON}
        return {name for name, one in computations.items() if name not in self._uses and is_many[_compiles(one.node)]}

    def assign(self, subscription: int, computations: dict[str, Computation], deferred: set[str]) -> None:
        """Replace a subscription's computations, and stop those that are no longer used."""
        for name, one in computations.items():
            self._uses[name] += 1
            if name not in deferred and name not in self._places and name not in self._in_python:
                self._start(one)
        for name in self.used_by.pop(subscription, ()):
            self._uses[name] -= 1
            if not self._uses[name]:
                self._stop(name)
        if computations:
            self.used_by[subscription] = tuple(computations)
        self._view[layout.H_PROGRAMS >> 3], self._view[layout.H_PROGRAM_COUNT >> 3] = self._addresses.buffer_info()

    def due_in_python(self, batch: DecodedBatch) -> list[Computation]:
        self._batches += 1
        if self._batches == UNDECIDED_BATCHES:
            self._undecided.clear()
        return [one for one in (self._in_python | self._undecided).values() if batch.payload.find(one.needs) >= 0]

    def take_undecided(self) -> bool:
        """Move the undecided programs to Python. Return whether any are new, so the batch must be matched again."""
        if not self._view[layout.H_UNDECIDED >> 3]:
            return False
        self._view[layout.H_UNDECIDED >> 3], before = 0, len(self._undecided)
        for computation, words, _ in self._programs:
            if words[programs.UNDECIDED] and computation.name not in self._undecided:
                self._undecided[computation.name], self._batches = computation, 0
            words[programs.UNDECIDED] = 0
        return len(self._undecided) > before

    def _start(self, computation: Computation) -> None:
        if not _compiles(computation.node):
            self._in_python[computation.name] = computation
            return
        names = [computation.name, *(one.name for one in walk(computation.node) if isinstance(one, PresentValue))]
        ids = {name: kernels.pin(self._m, name.encode(), len(name.encode())) for name in dict.fromkeys(names)}
        steps = _postfix(computation.node, ids)
        words = array("q", [ids[computation.name], len(steps) // 2, 0, *steps])
        self._places[computation.name] = len(self._programs)
        self._programs.append(_Program(computation, words, list(ids.values())))
        self._addresses.append(words.buffer_info()[0])

    def _stop(self, name: str) -> None:
        del self._uses[name]
        self._in_python.pop(name, None)
        self._undecided.pop(name, None)
        if (place := self._places.get(name)) is not None:
            for attribute in self._programs[place].pinned:
                kernels.unpin(self._m, attribute)
            self._programs[place], self._addresses[place] = self._programs[-1], self._addresses[-1]
            self._places[self._programs[place].computation.name] = place
            del self._programs[-1], self._addresses[-1], self._places[name]


def extended(batch: DecodedBatch, computations: list[Computation], count: int) -> Iterator[tuple[int, DecodedBatch]]:
    """Yield the first `count` publications with their derived attributes, in bounded parts, each after its index."""
    payload, lengths = bytearray(), array("I")
    for end, attributes in enumerate(batch.publications(count), 1):
        if attributes is not None:  # a rejected publication becomes nil, which is rejected again
            derived: dict[str, Any] = {}
            for one in computations:
                derived |= one.derive(attributes)
            attributes.update(derived)
        encoded = msgspec.msgpack.encode(attributes)
        payload += encoded
        lengths.append(len(encoded))
        if len(payload) >= PART_BYTES or end == count:
            yield end - len(lengths), DecodedBatch(lengths.tobytes(), bytes(payload), _UNLIMITED)
            payload, lengths = bytearray(), array("I")


def _compiles(node: Node) -> bool:
    if isinstance(node, Constant):
        return type(node.value) in (int, float)
    return isinstance(node, PresentValue | Arithmetic | Absolute | Compared) and all(map(_compiles, children(node)))


def _postfix(node: Node, ids: dict[str, int]) -> list[int]:
    operands = [word for child in children(node) for word in _postfix(child, ids)]
    match node:
        case PresentValue(name):
            return [programs.LOAD, ids[name]]
        case Constant(value):
            return [programs.CONSTANT, *struct.unpack("q", struct.pack("d", value))]
        case Arithmetic(operator):
            return [*operands, _ARITHMETIC[operator], 0]
        case Compared(operator):
            return [*operands, programs.COMPARE, _OUTCOMES[operator]]
    return [*operands, programs.ABSOLUTE, 0]

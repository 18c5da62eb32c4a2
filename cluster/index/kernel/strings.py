"""Comparison and pattern matching of UTF-8 strings. `conditions.py` describes the encoding of conditions.

A byte with `byte & 0xC0 == 0x80` continues a character, so the wildcard ANY_ONE skips it and never starts on it.
"""

from cluster.index.kernel import conditions
from cluster.index.kernel.compiled import compiled
from cluster.index.kernel.conditions import ANY_ONE, HAS_HIGH, HAS_LOW, HIGH_OPEN, LOW_OPEN, RANGE, RANGE_BOUNDS
from cluster.index.kernel.machine import load8, load64, store8, store64


@compiled
def equal(left: int, right: int, length: int) -> bool:
    while length >= 8:
        if load64(left) != load64(right):
            return False
        left += 8
        right += 8
        length -= 8
    for index in range(length):  # noqa: SIM110 - generators are not compiled
        if load8(left + index) != load8(right + index):
            return False
    return True


@compiled
def copy(source: int, target: int, length: int) -> None:
    while length >= 8:
        store64(target, load64(source))
        source += 8
        target += 8
        length -= 8
    for index in range(length):
        store8(target + index, load8(source + index))


@compiled
def compare(left: int, left_length: int, right: int, right_length: int) -> int:
    """Compare two byte strings lexicographically, like C's `memcmp`: the result is negative, zero or positive."""
    for index in range(min(left_length, right_length)):
        difference = load8(left + index) - load8(right + index)
        if difference:
            return difference
    return left_length - right_length


@compiled
def holds(condition: int, size: int, text: int, length: int) -> bool:
    """Return whether a string satisfies an encoded condition of `size` bytes."""
    if load8(condition) == RANGE:
        flags = load8(condition + conditions.RANGE_FLAGS)
        low_length = load64(condition + conditions.RANGE_LOW_LENGTH)
        if flags & HAS_LOW:
            order = compare(text, length, condition + RANGE_BOUNDS, low_length)
            if order < 0 or (order == 0 and flags & LOW_OPEN):
                return False
        if flags & HAS_HIGH:
            order = compare(text, length, condition + RANGE_BOUNDS + low_length, size - RANGE_BOUNDS - low_length)
            if order > 0 or (order == 0 and flags & HIGH_OPEN):
                return False
        return True
    return _pieces_hold(condition, text, length)


@compiled
def _element(piece: int, index: int) -> int:
    return load8(piece + 8 + 2 * index) | load8(piece + 9 + 2 * index) << 8


@compiled
def _at(piece: int, elements: int, text: int, start: int, end: int) -> int:
    """Match one segment of a LIKE pattern at `start`, and return the end position, or -1 if it does not match."""
    place = start
    for index in range(elements):
        if place >= end:
            return -1
        element = _element(piece, index)
        byte = load8(text + place)
        if element == ANY_ONE:
            if byte & 0xC0 == 0x80:
                return -1
            place += 1
            while place < end and load8(text + place) & 0xC0 == 0x80:
                place += 1
        elif element != byte:
            return -1
        else:
            place += 1
    return place


@compiled
def _find(piece: int, elements: int, wild: bool, text: int, start: int, end: int) -> int:
    """Find the leftmost match of a LIKE pattern's segment in text[start:end], and return its end position, or -1."""
    if wild:
        for place in range(start, end):
            found = _at(piece, elements, text, place, end)
            if found >= 0:
                return found
        return -1
    matched = 0  # Knuth-Morris-Pratt search; the failure table follows the elements
    for place in range(start, end):
        byte = load8(text + place)
        while matched and _element(piece, matched) != byte:
            matched = _element(piece, elements + matched - 1)
        if _element(piece, matched) == byte:
            matched += 1
        if matched == elements:
            return place + 1
    return -1


@compiled
def _pieces_hold(condition: int, text: int, length: int) -> bool:
    pieces = load64(condition) >> 32
    piece = condition + 8
    start = 0
    for index in range(pieces):
        word = load64(piece)
        elements = word & 0x7FFFFFFF
        wild = (word >> 31) & 1
        if index == 0:  # the first piece is anchored at the start of the text
            start = _at(piece, elements, text, 0, length)
            if start < 0 or (pieces == 1 and start != length):
                return False
        elif index == pieces - 1:
            # The last piece is anchored at the end of the text, so match it backwards.
            place = length
            for other in range(elements - 1, -1, -1):
                if place <= start:
                    return False
                place -= 1
                element = _element(piece, other)
                if element == ANY_ONE:
                    while place > start and load8(text + place) & 0xC0 == 0x80:
                        place -= 1
                    if load8(text + place) & 0xC0 == 0x80:
                        return False
                elif element != load8(text + place):
                    return False
        elif elements:
            start = _find(piece, elements, wild != 0, text, start, length)
            if start < 0:
                return False
        piece += 8 + 2 * elements * (1 if wild else 2)  # the header, the elements, and the failure table if any
    return True

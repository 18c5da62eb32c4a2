"""The quadtree of the state-based publish/subscribe thesis (chapter 4): scopes, gaps, and resolving a subscription.

The thesis has no numeric examples for these definitions, so the expected values were worked out from its formulas.
"""

import itertools
import math
from collections.abc import Iterator
from typing import Any

from cluster.interest.gaps import Box, find_gaps

Point = tuple[float, float]


def scopes(space: Box, levels: int) -> int:
    return 1 + (sum(scopes(one, levels - 1) for one in space.quadrants()) if levels > 1 else 0)


def resolve(scope: Box, levels: int, subscriber: Point, epsilon: float) -> Iterator[tuple[Box, Box]]:
    """Yield (broker's scope, registered region) for a subscription to the whole scope, by definition 4.10.

    A broker, at the centre of its scope, registers a quadrant if the detour through it is at most `epsilon` times the
    direct path. Otherwise it passes the quadrant on to that quadrant's broker.
    """
    if levels == 1:
        yield scope, scope
        return
    broker = _centre(scope)
    for quadrant in scope.quadrants():
        detour = math.dist(subscriber, broker) + math.dist(broker, _centre(quadrant))
        if detour <= epsilon * math.dist(subscriber, _centre(quadrant)) * (1 + 1e-12):
            yield scope, quadrant
        else:
            yield from resolve(quadrant, levels - 1, subscriber, epsilon)


def measure() -> Iterator[dict[str, Any]]:
    space = Box(0, 0, 8, 8)
    for levels, expected in enumerate((1, 5, 21, 85), 1):
        yield _row(f"scopes of {levels} levels", scopes(space, levels), expected)
    for epsilon, registrations, brokers in ((1.0, 13, 13), (1.2, 13, 11), (1.5, 7, 3), (6, 4, 1)):
        found = list(resolve(space, 3, (7, 7), epsilon))
        yield _row(f"epsilon {epsilon}: registrations", len(found), registrations)
        yield _row(f"epsilon {epsilon}: brokers", len(dict(found)), brokers)
        yield _row(f"epsilon {epsilon}: disjoint cover", tiles([region for _, region in found], space), True)
    area, south, north = Box(0, 0, 10, 10), Box(0, 0, 6, 10), Box(6, 0, 10, 10)
    yield _row("the gaps beside (0,0)-(10,6) are (0,6)-(10,10)", tiles(find_gaps(area, [south]), north), True)
    yield _row("gaps once that part is announced", len(find_gaps(area, [south, north])), 0)


def tiles(boxes: list[Box], whole: Box) -> bool:
    """Return whether the boxes are disjoint and make up the whole box."""
    is_disjoint = all(one.without(other) == [one] for one, other in itertools.combinations(boxes, 2))
    is_inside = not any(one.without(whole) for one in boxes)
    return is_disjoint and is_inside and math.isclose(sum(one.size for one in boxes), whole.size)


def _centre(box: Box) -> Point:
    return (box.south + box.north) / 2, (box.west + box.east) / 2


def _row(what: str, found: object, expected: object) -> dict[str, Any]:
    return {"what": what, "expected": expected, "found": found, "equal": found == expected}

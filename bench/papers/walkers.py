"""Sensor selection as in CUPUS (sections 2.1 and 2.2), with simulated walkers whose batteries drain while they measure.

The SDK's own selection runs in simulated time, and each reading that it wants costs battery. The papers give no figure,
so the check is the promise itself: at every step, each cell has min(3, present) sources awake.
"""

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any

from cluster.interest.cards import SourceCard, encode_details
from cluster.interest.selection import Selection
from cluster.language import parse
from cluster.rules.keys import GridCell

GRID = GridCell("lat", "lon", 1000)
CENTRE = 45.813, 15.978
STEP_S = 60
STEP_DEGREES = 0.0005
DRAIN = 0.2
"""The battery that one reading costs, in percent."""
WAYS: dict[str, tuple[str | None, float] | None] = {
    "all awake": None,
    "3 per cell, never rotated": (None, 1e9),
    "3 per cell, in turns": (None, 600),
    "3 per cell, battery desc": ("battery desc", 600),
}


def measure(walkers: int, hours: int, seed: int) -> Iterator[dict[str, Any]]:
    for name, way in WAYS.items():
        selection = None if way is None else Selection(3, str(GRID), *way)
        yield {"way": name, **_run(selection, walkers, hours * 3600, random.Random(seed))}


def _run(selection: Selection | None, count: int, duration_s: int, rng: random.Random) -> dict[str, Any]:
    places = [[degrees + rng.gauss(0, 0.006) for degrees in CENTRE] for _ in range(count)]
    batteries = [rng.uniform(30, 100) for _ in range(count)]
    cards: dict[int, tuple[object, SourceCard]] = {}
    readings = switches = wrong = 0
    awake: set[int] = set()
    for now_s in range(0, duration_s, STEP_S):
        cells = {}
        for walker, place in enumerate(places):
            place[:] = [
                here + rng.gauss((home - here) / 200, STEP_DEGREES) for here, home in zip(place, CENTRE, strict=True)
            ]
            if batteries[walker] >= DRAIN:
                cell = cells[walker] = (row := GRID.row(place[0])), GRID.column(row, place[1])
                state = cell, round(batteries[walker])
                if selection is not None and (walker not in cards or cards[walker][0] != state):
                    cards[walker] = state, _card(walker, *state)
        before, awake = awake, set(cells)
        if selection is not None:
            selection.set_sources(cards[walker][1] for walker in cells)
            selection.choose(now_s)
            wanted = parse(selection.filter)
            awake = {walker for walker in cells if wanted.matches({"sensor": walker})}
            expected = {cell: min(3, present) for cell, present in Counter(cells.values()).items()}
            wrong += Counter(cells[walker] for walker in awake) != expected
        for walker in awake:
            batteries[walker] -= DRAIN
            if selection is not None:
                selection.delivered({"sensor": walker}, now_s)
        readings += len(awake)
        switches += len(awake - before)
    return {
        "readings": readings,
        "wake-ups": switches,
        "empty batteries": sum(battery < DRAIN for battery in batteries),
        "lowest battery": round(min(batteries), 1),
        "median battery": round(sorted(batteries)[count // 2], 1),
        "equal": not wrong,
    }


def _card(walker: int, cell: tuple[int, int], battery: int) -> SourceCard:
    form = parse(f"sensor == {walker} and within(lat, lon, {', '.join(map(str, GRID.box(*cell)))})").normal_form
    return SourceCard(f"walker-{walker}", 0, form, encode_details({"battery": battery}))

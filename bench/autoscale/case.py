"""The parameters of one run, and the shapes of its load."""

from typing import NamedTuple

import msgspec

LOW, STEADY, HIGH, FLOOD = 0.05, 0.35, 3.0, 10.0
"""Loads, as multiples of one worker's capacity."""
CALIBRATION = "calibration"


class Phase(NamedTuple):
    """A part of a shape."""

    load: float
    seconds: int
    ramp_s: int = 0
    """How long the load takes to rise from LOW."""
    until: str = ""
    """`settled` or `shrunk` ends the phase early, once that has held for `hold_s`."""
    hold_s: int = 0
    event: str = ""
    """`storm` reconnects all devices, `hot` lets one publish without pause, and `saturate` lets all do so."""


SHAPES = {
    "step": [Phase(HIGH, 120, until="settled", hold_s=30)],
    "ramp": [Phase(HIGH, 120, ramp_s=30, until="settled", hold_s=30)],
    "flood": [Phase(FLOOD, 50)],
    "steady": [Phase(STEADY, 660)],
    "peak": [Phase(HIGH, 120, until="settled", hold_s=10), Phase(STEADY, 660, until="shrunk", hold_s=30)],
    "spike": [Phase(HIGH, 3), Phase(LOW, 42)],
    "storm": [Phase(LOW, 45, event="storm")],
    "hot": [Phase(LOW, 45, event="hot")],
    CALIBRATION: [Phase(0, 20, event="saturate")],
}
"""Each shape follows a few seconds at the load LOW, and its first phase begins at second 0."""


class Case(msgspec.Struct, frozen=True):
    """The options of one run. `command.py` documents each."""

    checkout: str
    shape: str = "step"
    policy: str | None = None
    capacity: float = 0.0
    devices: int = 2000
    plain: bool = False
    nat: bool = False
    sdk: bool = False
    filters: int = 140_000
    hosts: int = 1
    seconds: int | None = None
    cores: int = 16
    slowdown: int = 2

    @property
    def phases(self) -> list[Phase]:
        *first, last = SHAPES[self.shape]
        return [*first, last._replace(seconds=self.seconds, until="") if self.seconds else last]

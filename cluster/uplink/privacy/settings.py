"""The section `privacy` of an edge's configuration. The docstrings have the form of `cluster/config/sections.py`."""

import math
from typing import Annotated

from msgspec import Meta

from cluster.config.base import Settings
from cluster.errors import FilterError
from cluster.helpers.duration import seconds_of
from cluster.language.filter import parse
from cluster.language.inputs import lists_in
from cluster.language.normal import Value
from cluster.language.tree import literal

ALL, NONE = "all", "none"
Name = Annotated[str, Meta(pattern=r"^[^\x00]+\Z", max_length=256)]


class Coarsen(Settings, frozen=True):
    """A rule that makes values less precise. It has `place` and `metres`, `number` and `step`, or `time`.

    place: The names of the latitude and the longitude. They become the centre of their grid cell.
    metres: The size of the grid cells.
    number: The name of an attribute, which is rounded to the nearest multiple of `step`.
    step: The precision of `number`.
    time: An interval, such as `15m`. A reading's time is rounded down, and the reading waits until the interval ends.
    of: The attributes that `time` rounds down too. They become Unix seconds.
    """

    place: tuple[Name, Name] | None = None
    metres: Annotated[float, Meta(ge=10, le=1_000_000)] | None = None
    number: Name | None = None
    step: int | float | None = None
    time: float | str | None = None
    of: tuple[Name, ...] = ("time", "timestamp", "ts", "received_at")

    def __post_init__(self) -> None:
        given = [key for key in ("place", "metres", "number", "step", "time") if getattr(self, key) is not None]
        if given not in (["place", "metres"], ["number", "step"], ["time"]):
            raise ValueError("expected {place: [lat, lon], metres: 1000}, {number: power, step: 100} or {time: 15m}")
        if self.step is not None and not 0 < self.step < math.inf:
            raise ValueError(f"step: {self.step} is not a number above 0")
        if self.time is not None and not 1 <= seconds_of(self.time, "time") <= 7 * 86_400:
            raise ValueError(f"time: {self.time!r} is not between 1 second and 7 days")

    @property
    def interval_s(self) -> int:
        return 0 if self.time is None else round(seconds_of(self.time, "time"))


class PrivacySettings(Settings, frozen=True):
    """What may leave the site. The rules apply in this order, and also to readings that already wait in the outbox.

    readings: Which readings may leave: `all`, `none` or a filter. Results of conditions do not count as readings.
    results: The conditions in `conditions` whose results may leave.
    never: A filter. A reading stays on the site unless this filter is false for it.
    only: If set, all other attributes are removed. List `topic` to keep the topic.
    without: The attributes to remove. `*` stands for any text.
    coarsen: Rules that round places, numbers and times.
    set: Attributes to add or overwrite.
    raw: A filter for the readings whose payload and MQTT properties may leave unchecked, if no rule has changed their
    attributes.
    """

    readings: str = ALL
    results: tuple[str, ...] = ()
    never: str | None = None
    only: tuple[Name, ...] | None = None
    without: tuple[Name, ...] = ()
    coarsen: tuple[Coarsen, ...] = ()
    set: dict[Name, Value] = {}  # noqa: RUF012  msgspec copies it
    raw: str = NONE

    def __post_init__(self) -> None:
        filters = {key: text for key in ("readings", "raw") if (text := getattr(self, key)) not in (ALL, NONE)}
        for key, text in (filters | ({} if self.never is None else {"never": self.never})).items():
            try:
                paths = lists_in(parse(text).tree)
            except FilterError as error:
                raise ValueError(f"{key}: {error}") from None
            if paths and key == "never":
                raise ValueError(
                    f"never: any() and all() cannot be enforced here, because `never` applies at every depth of a "
                    f"payload and {paths[0]} only at one; state in `readings` what may leave"
                )
        for name, value in self.set.items():
            try:
                literal(0 if value is None else value)
            except FilterError as error:
                raise ValueError(f"set.{name}: {error}") from None

"""Decides which quantities one user's map offers.

They are those of `web.quantities`, or else those that have a limit. Without `web.limits` too, the numbers that the
user's devices send are added, except for the public (`history_of`). Each user has a list of its own, because even a
name may be another customer's secret.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Container, Iterable, Mapping
from typing import Final

from actors.services.web.portal.coordinates import CoordinateNames
from cluster.errors import FilterError
from cluster.language import F
from cluster.language.cut_lists import CUT, is_in_list
from cluster.language.normal import Value
from cluster.payloads.positions import COORDINATES
from cluster.payloads.presets import CLOCKS
from cluster.readings.madrid import QUANTITIES
from cluster.wire.reserved import INTERNAL

log = logging.getLogger("kittiwake.web")

FOUND_MAX = 32
NAME_CHARACTERS: Final = 64
POLLUTANTS: Final = frozenset(name for name, _ in QUANTITIES.values())
"""A reading with one of these adds no quantity, so that a map of air quality has only its pollutants."""
_MINOR: Final = re.compile(
    r"(?i)(^|[._])(id|iccid|imei|imsi|serial|version|(bd)?seq|uptime\w*|heap|battery|rssi|snr|linkquality|wifi)($|[._])"
    r"|^(f_?cnt|f_?port|record|year|month|day|hour|minute)$"
)


def is_minor(name: str, value: Value, names: Container[str]) -> bool:
    """Return whether an attribute is an identifier, clock or diagnostic, or a copy like `object.temp` beside `temp`."""
    is_copy = "." in name and (name.partition(".")[2] in names or name.rpartition(".")[2] in names)
    is_huge = type(value) is int and abs(value) >= 10**9  # probably a Unix time or an id
    return is_copy or is_huge or value is None or name in CLOCKS or bool(_MINOR.search(name))


def _repeats_coordinate(value: Value, attributes: Mapping[str, Value]) -> bool:
    """Return whether a number is a copy of `lat` or `lon`, as from SenML or from a gateway's own payload rule."""
    return type(value) is float and not value.is_integer() and any(value == attributes.get(one) for one in COORDINATES)


def _can_be_found(name: str, coordinates: CoordinateNames) -> bool:
    if name in coordinates:
        return False  # as a quantity, it would make every position of its device public
    is_short = name.isprintable() and len(name) <= NAME_CHARACTERS
    return is_short and not (is_minor(name, 0, ()) or is_in_list(name) or name in INTERNAL or name in (CUT, "device"))


class Quantities:
    """The configured quantities, and with `finds` also those that `notice` is shown."""

    def __init__(
        self,
        configured: Iterable[str],
        *,
        finds: Callable[[], bool] = lambda: False,
        coordinates: CoordinateNames | None = None,
    ) -> None:
        self.configured = frozenset(configured)
        self.coordinates = coordinates or CoordinateNames()
        self._finds = finds
        self.seen: set[str] = set()
        """The quantities, configured or found, of which a reading has been seen. Empty without `finds`."""
        self.changed: Callable[[], None] = lambda: None
        self.has_positions = False
        """Whether POSITION is offered too, because a reading has had nothing else to show."""
        self._is_full = False

    def __contains__(self, name: object) -> bool:
        return name in self.configured or name in self.seen

    @property
    def finds(self) -> bool:
        """Whether quantities are found. For visitors without a login, that ends when the cluster gets users."""
        return self._finds()

    @property
    def found(self) -> list[str]:
        """The quantities that were found in readings. Names with fewer dots come first."""
        return sorted(self.seen - self.configured, key=lambda name: (name.count("."), name))

    def notice(self, name: str, attributes: Mapping[str, Value]) -> None:
        """Record that a station has sent a number, unless it measures nothing."""
        value = attributes[name]
        is_measured = not (is_minor(name, value, attributes) or _repeats_coordinate(value, attributes))
        if (is_measured and POLLUTANTS.isdisjoint(attributes)) or name in self.configured:
            self.add(name)

    def add(self, name: str) -> None:
        """Offer a quantity, unless only a setting may name it. The history also has those of earlier settings."""
        if (
            not self.finds
            or name in self.seen
            or not (name in self.configured or _can_be_found(name, self.coordinates))
        ):
            return
        if name in self.configured or len(self.seen - self.configured) < FOUND_MAX:
            with contextlib.suppress(FilterError):
                str(F[name].is_number())  # the map must be able to subscribe to it
                self.seen.add(name)
                self.changed()
        elif not self._is_full:
            self._is_full = True
            log.warning("the map offers %d quantities, and omits %r and others; set web.quantities", FOUND_MAX, name)
            self.changed()

    def add_positions(self) -> None:
        if not self.has_positions:
            self.has_positions = True
            self.changed()

    def clear(self) -> None:
        self.seen.clear()
        self._is_full = self.has_positions = False
        self.changed()

    def unseen_filter(self, station: str) -> str | None:
        """Return the filter for the readings that have no known quantity, or None if no more are sought."""
        if not self.finds or self._is_full:
            return None
        unknown = F[station].exists()
        for name in sorted(self.seen if POLLUTANTS.isdisjoint(self.seen) else self.seen | POLLUTANTS):
            unknown &= F[name].missing()
        return str(unknown)

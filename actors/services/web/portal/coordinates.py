"""Recognises the attributes that hold a part of a position. Payload rules leave these beside `lat` and `lon`."""

from dataclasses import dataclass
from typing import Final, Self

from cluster.config import Config
from cluster.payloads.positions import COORDINATES, is_coordinate_name
from cluster.payloads.presets import PRESETS

_POSITION: Final = (*COORDINATES, "altitude")
_OF_PRESETS: Final = frozenset(
    path for each in PRESETS.values() for one in each for name in _POSITION for path in one.attributes.get(name, ())
)


@dataclass(frozen=True, slots=True)
class CoordinateNames:
    """Contains the usual names of coordinates, those that the presets read, and the configured ones."""

    configured: frozenset[str] = frozenset()

    @classmethod
    def of(cls, config: Config) -> Self:
        """Collect the pair of `web.readings`, and the attributes from which `mqtt.payloads` copies a position."""
        pair = config.web.readings.latitude, config.web.readings.longitude
        names = set(pair)
        for rule in config.mqtt.payloads:
            roots = {rule.root, *(one.root for one in PRESETS.get(rule.preset or "", ()))} - {""}
            for name in (*pair, *_POSITION):
                listed = rule.attributes.get(name, [])
                for path in [listed] if isinstance(listed, str) else listed:
                    names |= {path, *(path.removeprefix(f"{root}.") for root in roots)}
        return cls(frozenset(names))

    def __contains__(self, name: str) -> bool:
        return name in self.configured or name in _OF_PRESETS or is_coordinate_name(name)

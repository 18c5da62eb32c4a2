"""Recognises the attributes that usually name a reading's *series*: its device and its quantity.

Neither a file nor a payload rule declares them, and the passes of a repeated hour are distinguished within a series.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

_SUFFIX: Final = "(?:id|name|no|nr|number|key|code|eui)?"
_DEVICE: Final = re.compile(f"(?:dev|device|station|meter|sensor|node|logger|serial|topic|mac|cups){_SUFFIX}|id")
_QUANTITY: Final = re.compile(f"(?:quantity|parameter|variable|metric|channel|register|obis){_SUFFIX}")


@lru_cache(maxsize=1_024)
def names_device(attribute: str) -> bool:
    return _DEVICE.fullmatch(_letters(attribute)) is not None


def likely_device_names(attributes: Iterable[str], *, has_topic: bool = False) -> list[str]:
    """Return the attributes that name the device, judging by their names alone.

    A plain `id` is often the number of a row or a message, so it counts only if nothing else names the device.
    """
    names = list(filter(names_device, attributes))
    specific = [name for name in names if _letters(name) != "id"]
    return specific if specific or has_topic else names


@lru_cache(maxsize=1_024)
def names_quantity(attribute: str) -> bool:
    return _QUANTITY.fullmatch(_letters(attribute)) is not None


@lru_cache(maxsize=1_024)
def _letters(attribute: str) -> str:
    return re.sub(r"[\W_]", "", attribute.lower())

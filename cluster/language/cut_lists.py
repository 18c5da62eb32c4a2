"""The attributes by which the payload reader shows `any` and `all` whether a list may have lost elements."""

import re
from collections.abc import Mapping
from typing import Final

CUT: Final = "payload.cut"
"""The attribute with the number of values that a reading has lost to a limit. A complete reading lacks it."""
WHOLE_LISTS: Final = "payload.whole_lists"
"""The attribute that names the complete lists, separated by commas, if others are not. Emptying it is always safe."""

_INDEX: Final = re.compile(r"\.(?:[0-9]+|\*)\.")


def outer_list(name: str) -> str:
    """Return a name or path up to its first index: `rx` for `rx.0.rssi` and for `rx.*.rssi`."""
    return _INDEX.split(f".{name}.", 1)[0][1:].removesuffix(".")


def is_in_list(name: str) -> bool:
    return outer_list(name) != name


def whole_lists(attributes: Mapping[str, object]) -> list[str]:
    names = attributes.get(WHOLE_LISTS)
    return list(filter(None, names.split(","))) if type(names) is str else []


def may_lack_elements(attributes: Mapping[str, object]) -> bool:
    return CUT in attributes or WHOLE_LISTS in attributes


def is_whole(path: str, attributes: Mapping[str, object]) -> bool:
    return not may_lack_elements(attributes) or outer_list(path) in whole_lists(attributes)

"""Recognises a location that The Things Stack remembers from an earlier uplink.

The server saves the last position that it found in a device's decoded payload, and attaches it to every later uplink,
without a time. It is a part of this uplink only if the decoded payload has the same numbers.
"""

from collections.abc import Sequence
from typing import Any, Final

SAVED_LOCATION: Final = "uplink_message.locations.frm-payload."
"""The prefix of the paths of that location."""


def is_remembered(document: Any, path: str, values: Sequence[Any]) -> bool:
    """Return whether the values at a path of an uplink come from an earlier one."""
    if not path.startswith(SAVED_LOCATION):
        return False
    uplink = document.get("uplink_message") if type(document) is dict else None
    decoded = uplink.get("decoded_payload") if type(uplink) is dict else None
    if type(decoded) is not dict:
        return True
    # Other objects do not count: after a failed fix, some decoders repeat the last position in one such as `cached`.
    objects = [decoded, *(one for key, one in decoded.items() if type(one) is dict and str(key).startswith("gps"))]
    return not any(all(value in one.values() for value in values) for one in objects)

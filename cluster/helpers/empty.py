"""Shared empty containers, for the fields of per-client objects that are empty most of the time.

An empty deque takes 760 bytes, a set 216, a list 56, and a dictionary 64, or 224 once it has had an entry. An MQTT
device has about fifty such fields. They refer to the containers below instead, which allow reading and removing:

    self._waiting = self._waiting or deque()     # before adding
    self._waiting = self._waiting or NO_DEQUE    # after removing, to free the memory

Because the field is replaced, no other object may keep a reference to its container.
"""

from collections import deque
from typing import Any, Final, NoReturn


def _refuse(*_: Any, **__: Any) -> NoReturn:
    raise AssertionError("a shared empty container must be replaced before anything is added")


def _sealed(kind: type, *adding: str) -> Any:
    """Return an instance of a subclass of `kind` in which the methods named by `adding` fail."""
    return type(f"No{kind.__name__.title()}", (kind,), {"__slots__": (), **dict.fromkeys(adding, _refuse)})()


NO_DICT: Final[dict[Any, Any]] = _sealed(dict, "__setitem__", "__ior__", "setdefault", "update")
NO_SET: Final[set[Any]] = _sealed(set, "add", "update", "__ior__", "__ixor__", "symmetric_difference_update")
NO_DEQUE: Final[deque[Any]] = _sealed(deque, "append", "appendleft", "extend", "extendleft", "insert", "__iadd__")
NO_LIST: Final[list[Any]] = _sealed(list, "append", "extend", "insert", "__iadd__", "__setitem__")

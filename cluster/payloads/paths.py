"""Looks up the dotted paths of a payload rule in a message.

A preset lists dozens of paths, of which a message has a few. One walk over the message finds those (`PathSet`), so
the absent ones cost nothing.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from cluster.payloads.decoded import Value


class MessageValues(msgspec.Struct, gc=False):
    """The parts of a message to which a configured path may refer."""

    levels: Mapping[str, str]
    document: Any
    found: dict[str, Value]
    """The attributes that have been collected."""
    own: Any
    """The reading, if it is one of several in the payload, or else None."""
    present: set[str]
    """Includes each configured path that has a value in any of these."""

    def at(self, path: str) -> list[Any]:
        """Return what a path may refer to, in order of preference."""
        own = None if self.own is None else value_at(self.own, path)
        return [self.levels.get(path), own, value_at(self.document, path), self.found.get(path)]


class PathSet:
    """The paths that one payload rule reads."""

    def __init__(self, paths: Iterable[str]) -> None:
        self._paths = frozenset(paths)
        keys: defaultdict[str, set[str]] = defaultdict(set)
        for path in self._paths:
            levels = path.split(".")
            for first in range(len(levels)):
                prefix = "".join(f"{level}." for level in levels[:first])
                keys[prefix].update(".".join(levels[first:end]) for end in range(first + 1, len(levels) + 1))
        self._keys = {prefix: frozenset(following) for prefix, following in keys.items()}
        """The keys that may follow each prefix of a path. For `a.b.c`, the prefix `a.` has `b` and `b.c`."""

    def values(
        self, levels: Mapping[str, str], document: Any, found: dict[str, Value], own: Any = None
    ) -> MessageValues:
        present = (levels.keys() & self._paths) | (found.keys() & self._paths)
        self.add_present(present, document)
        if own is not None:
            self.add_present(present, own)
        return MessageValues(levels, document, found, own, present)

    def add_present(self, present: set[str], node: Any, prefix: str = "") -> None:
        """Add the paths for which `value_at` may find a value in a node, and the starts of paths that lead there."""
        keys = self._keys.get(prefix, ())
        if type(node) is dict:
            members = [(key, node[key]) for key in node.keys() & keys]
        else:
            members = [(key, child(node, key)) for key in keys if key.isdecimal()]
        for key, value in members:
            present.add(path := prefix + key)
            if type(value) is dict or type(value) is list:
                self.add_present(present, value, f"{path}.")


def value_at(node: Any, path: str) -> Any:
    """Return the value at a dotted path, or None. A key may itself contain dots, as `PM2.5` does."""
    if type(node) is list:
        index, dot, rest = path.partition(".")
        node = child(node, index)
        return value_at(node, rest) if dot else node
    if type(node) is not dict:
        return None
    at = -1
    while path not in node and (at := path.find(".", at + 1)) > 0:
        if path[:at] in node and (value := value_at(node[path[:at]], path[at + 1 :])) is not None:
            return value
    return node.get(path)


def child(node: Any, key: str) -> Any:
    """Return an object's member, or a list's element if `key` is an index. Return None if there is none."""
    if type(node) is list:
        return node[int(key)] if len(key) < 10 and key.isascii() and key.isdecimal() and int(key) < len(node) else None
    return node.get(key) if type(node) is dict else None

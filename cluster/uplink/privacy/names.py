"""Matches the attribute names of a privacy rule at every depth of a nested payload.

Nested objects and lists become attributes with dotted paths. A rule for `name` must also cover `user.name`,
`name.first` and, in a batch of readings, `0.name`. A name therefore matches any run of whole segments in a path.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

CACHED_PATHS = 4096


class Names:
    """Names in which `*` is any text. `path in names` tests a path: with `at_top`, only from its first segment."""

    def __init__(self, names: Iterable[str], *, at_top: bool = False) -> None:
        choices = "|".join(".*".join(map(re.escape, name.split("*"))) for name in names) or "(?!)"
        start = r"\A" if at_top else r"(?:\A|\.)"
        self.search = lru_cache(CACHED_PATHS)(re.compile(rf"{start}(?:{choices})(?:\.|\Z)", re.DOTALL).search)

    def __contains__(self, path: str) -> bool:
        return self.search(path) is not None


def paths_of(attributes: Mapping[str, Any]) -> dict[str, str]:
    """Return the path of each attribute. It is the name, except that a bare `value` is named by its topic too."""
    paths = dict(zip(attributes, attributes, strict=True))
    if "value" in paths and type(topic := attributes.get("topic")) is str:
        paths["value"] = value_path(topic)
    return paths


def value_path(topic: str) -> str:
    return f"{topic.replace('/', '.')}.value"


def nested_views(attributes: Mapping[str, Any], names: Iterable[str]) -> Iterator[Mapping[str, Any]]:
    """Yield the reading as a filter on `names` sees it from the top level, and from each nested object with a name.

    A name that stands for an object or a list is null: it exists, and comparisons with it are unknown. For the
    name `t`, the reading {"a.t": 1, "b.t": 2} is yielded as it is, then with t = 1 added, and then with t = 2.
    """
    if "value" not in attributes and "." not in "".join(attributes):
        yield attributes
        return
    views: dict[str, dict[str, Any]] = {"": {}}  # by the path of the enclosing object; "" is the top level
    for attribute, path in paths_of(attributes).items():
        if "." not in path:
            continue
        dotted = f".{path}."
        for name in names:
            at = -1
            while (at := dotted.find(f".{name}.", at + 1)) >= 0:
                view, rest = views.setdefault(dotted[:at], {}), dotted[at + len(f".{name}.") :]
                if not rest or (attribute == "value" and rest == "value."):
                    view[name] = attributes[attribute]
                else:
                    view.setdefault(name, None)
    top = views.pop("") | dict(attributes)
    yield top
    for view in views.values():
        yield top | view

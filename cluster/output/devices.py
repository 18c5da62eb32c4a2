"""Finds the device and the kind of message for each row: the vectorised `cluster/payloads/device_messages.py`.

A message that is no plain reading, such as a will, has a *mark* (`About`) with its kind and its device's names.
"""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from cluster.output.payloads import texts_named
from cluster.payloads.device_messages import FALLBACKS, FORWARDED_PUBLISHER, READING, SPARKPLUG_TYPE, station_name
from cluster.wire.content import CONTENT, About, about_of

NAMING_COLUMNS: Final = ("publisher", "numbers", "integers", "strings")
_MARK: Final = r'^(?P<mark>..\{"about":.*\n)'
"""The part of a content before its payload, if it has the mark that `about_of` reads."""


class RowDevices:
    """The devices of a batch that has NAMING_COLUMNS."""

    def __init__(self, rows: pa.RecordBatch) -> None:
        self._rows = rows

    def kinds(self) -> pa.Array:
        return self._marked(lambda about: about.kind)

    def names(self, keys: Sequence[str]) -> pa.Array:
        """Return each row's `listed_name`."""
        *parts, names = map(self._part, keys)  # only the last key has fallbacks; the others are put before it
        if names.null_count:
            device, topic = map(self._part, FALLBACKS)
            path = pc.replace_substring_regex(topic, SPARKPLUG_TYPE, r"\1")  # differs only for a Sparkplug topic
            names = pc.coalesce(names, pc.if_else(pc.equal(path, topic), None, path), device, topic)
        if names.null_count:
            names = pc.coalesce(names, self._part(FORWARDED_PUBLISHER), self._rows["publisher"])
        for one in reversed(parts):
            names = pc.coalesce(pc.binary_join_element_wise(one, names, ", "), names)
        return names

    def _part(self, name: str) -> pa.Array:
        """Return each row's value of an attribute as text, or else the value in its mark, or else null."""
        texts = texts_named(self._rows["strings"], name)
        texts = pc.if_else(pc.equal(texts, ""), None, texts)
        if not texts.null_count:
            return texts
        integers = pc.map_lookup(self._rows["integers"], name, "first").cast(pa.string())
        numbers = pc.map_lookup(self._rows["numbers"], name, "first").dictionary_encode()
        numbers = pa.array(map(station_name, numbers.dictionary.to_pylist()), pa.string()).take(numbers.indices)
        return pc.coalesce(texts, integers, numbers, self._marked(lambda about: about.names.get(name) or None))

    def _marked(self, read: Callable[[About], str | None]) -> pa.Array:
        abouts, indices = self._marks
        return pa.array(map(read, abouts), pa.string()).take(indices)

    @cached_property
    def _marks(self) -> tuple[list[About], pa.Array]:
        """The distinct marks, and the index of each row's mark."""
        found = pc.struct_field(pc.extract_regex(texts_named(self._rows["strings"], CONTENT), _MARK), 0)
        marks = found.dictionary_encode(null_encoding="encode")
        return [about_of({CONTENT: one}) or About(READING) for one in marks.dictionary.to_pylist()], marks.indices

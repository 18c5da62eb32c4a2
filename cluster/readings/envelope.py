"""Reads one publication as JSON: its attributes, or a line from `kittiwake sub --envelope`."""

import json
from contextlib import suppress
from typing import IO, Any

import msgspec

from cluster.errors import RejectedError
from cluster.helpers.text_files import EncodingError, decode_text
from cluster.payloads.flattening import flattened
from cluster.readings.tabular import LINE_BYTES_MAX
from cluster.readings.values import ValueRefused, flatten

ENVELOPE = {"publisher", "sequence", "time", "filters", "attributes"}
ENVELOPE |= {"what", "per", "at", "since", "rank", "number"}
"""The JSON keys by which a line from `kittiwake sub --envelope` is recognised."""


class GivenPublication(msgspec.Struct):
    """A publication read from JSON. `publisher` and `sequence` are "" and 0 if unknown."""

    attributes: dict[str, Any]
    publisher: str = ""
    sequence: int = 0

    def with_flat_lists(self, attributes: int, string_bytes: int) -> dict[str, Any]:
        """Return the attributes, with any lists numbered and cut at these limits like those of an MQTT payload."""
        lists: list[str] = []
        with suppress(ValueRefused):  # the caller validates the values
            flatten(self.attributes, lists)
        return flattened(self.attributes, attributes, string_bytes).found if lists else self.attributes


def read_publication(file: IO[bytes]) -> GivenPublication:
    """Read a JSON object of attributes, or an envelope that contains them. Raises RejectedError if it is invalid."""
    name = getattr(file, "name", "the publication")
    data = file.read(LINE_BYTES_MAX + 1)
    if len(data) > LINE_BYTES_MAX:
        raise RejectedError(f"{name}: longer than {LINE_BYTES_MAX} bytes")
    try:
        found = json.loads(decode_text(data, str(name)))
    except EncodingError as error:
        raise RejectedError(str(error)) from error
    except (ValueError, RecursionError) as error:
        raise RejectedError(f"{name}: not JSON: {error}") from error
    if not isinstance(found, dict):
        raise RejectedError(f"{name}: not a JSON object")
    if isinstance(found.get("attributes"), dict) and found.keys() <= ENVELOPE:
        fields = {key: found[key] for key in ("attributes", "publisher", "sequence") if key in found}
        try:
            return msgspec.convert(fields, GivenPublication)
        except msgspec.ValidationError as error:
            raise RejectedError(f"{name}: {error}") from error
    return GivenPublication(found)

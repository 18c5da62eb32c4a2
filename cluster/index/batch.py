"""Validates and decodes a batch of publications, given as concatenated msgpack maps and their lengths.

A valid publication maps strings to booleans, 64-bit integers, finite floats, strings or nil, within the size limits. An
invalid one matches nothing, and `rejected` holds the reason for its publisher. If a name is repeated, the last value
wins.
"""

import struct
from dataclasses import dataclass, field

import msgpack
import numpy as np

from cluster.index import kernels
from cluster.index.kernel import entries
from cluster.index.memory import Memory, ReusableBuffer

_REASONS = {
    entries.TRUNCATED: "{attribute}the publication is cut off",
    entries.TRAILING: "bytes follow the publication's map",
    entries.NOT_A_MAP: "a publication must be a msgpack map",
    entries.TOO_MANY_ATTRIBUTES: "more than {attributes_max} attributes",
    entries.NAME_NOT_STRING: "an attribute's name must be a string",
    entries.NAME_EMPTY: "an attribute's name is empty",
    entries.NAME_TOO_LONG: "{attribute}the name is longer than {name_bytes_max} bytes",
    entries.NAME_NOT_UTF8: "an attribute's name is not UTF-8",
    entries.VALUE_NESTED: "{attribute}the value is nested (a map or an array); flatten it",
    entries.VALUE_BINARY: "{attribute}the value is binary or an extension type; use bool, int, float, string or nil",
    entries.VALUE_INVALID: "{attribute}0xc1 is not a msgpack type",
    entries.VALUE_NOT_FINITE: "{attribute}the value is NaN or infinite",
    entries.STRING_TOO_LONG: "{attribute}the string is longer than {string_bytes_max} bytes",
    entries.STRING_NOT_UTF8: "{attribute}the string is not UTF-8",
}


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """Size limits for one publication. Sizes are in UTF-8 bytes."""

    attributes_max: int = 256
    name_bytes_max: int = 256
    string_bytes_max: int = 65_536
    packed: bytes = field(init=False, repr=False)

    def __post_init__(self) -> None:
        words = struct.pack("<3q", self.attributes_max, self.name_bytes_max, self.string_bytes_max)
        object.__setattr__(self, "packed", words)


DEFAULT_BATCH_LIMITS = BatchLimits()
_COUNTED_FROM = 1 << 16  # payload bytes; for smaller batches, allocating for the worst case beats counting attributes


class DecodedBatch:
    __slots__ = ("_memory", "at", "count", "lengths", "payload", "rejected")

    def __init__(
        self,
        lengths: bytes,
        payload: bytes,
        limits: BatchLimits = DEFAULT_BATCH_LIMITS,
        buffer: ReusableBuffer | None = None,
    ) -> None:
        """Validate and decode the publications.

        Args:
            lengths: The size of each publication, as little-endian uint32.
            payload: The concatenated msgpack maps.
            buffer: Reusable memory for the decoded form. The batch is then valid only until the buffer's next use.

        Raises:
            ValueError: The lengths do not add up to the payload, which is a bug in the sending slice.
        """
        if len(lengths) % 4:
            raise ValueError(f"lengths must hold 4 bytes a publication, got {len(lengths)} bytes")
        self.lengths = lengths
        self.payload = payload
        self.count = count = len(lengths) // 4
        """Number of publications, including rejected ones."""
        size = len(payload)
        attributes = size // 3 + 1  # an attribute takes at least three bytes
        if size > _COUNTED_FROM:
            attributes = kernels.count_attributes(payload, size, lengths, count, limits.attributes_max)
        # The header, the starts (count + 1), the reasons and name positions (count each), and four words per attribute.
        words = 3 * count + 3 + 4 * max(attributes, 0)
        memory = self._memory = Memory(words) if buffer is None else buffer.take(words)
        self.at = memory.at
        """The memory address of the parsed publications (see `walk.walk`), valid while this object is alive."""
        # If counting has found wrong lengths, no entries were allocated. A size of -1 makes `walk` fail at once.
        refused = kernels.walk(payload, size if attributes >= 0 else -1, lengths, count, limits.packed, memory.at)
        if refused < 0:
            raise ValueError(f"the lengths of {count} publications do not add up to {size} bytes")
        self.rejected: list[tuple[int, str]] = []
        """(index in the batch, reason) for each invalid publication, in order."""
        if refused:
            # A faulty publisher usually repeats the same mistake, so format each message only once.
            texts: dict[tuple[int, bytes], str] = {}
            places = memory.words[2 * count + 3 : 3 * count + 3].tolist()  # where each faulty name is in the payload
            for index, reason in enumerate(self._reasons()):
                if reason:
                    offset, length = places[index] & 0xFFFFFFFF, places[index] >> 32
                    case = (reason, payload[offset : offset + length])
                    text = texts.get(case)
                    if text is None:
                        text = texts[case] = self._reason(reason, case[1], limits)
                    self.rejected.append((index, text))

    @classmethod
    def of(cls, publications: list[dict[str, bool | int | float | str | None]]) -> DecodedBatch:
        """Pack publications into a batch; for tests and benchmarks."""
        packed = [msgpack.packb(publication) for publication in publications]
        lengths = np.array([len(piece) for piece in packed], dtype="<u4")
        return cls(lengths.tobytes(), b"".join(packed))

    def publications(self, most: int | None = None) -> list[dict[str, bool | int | float | str | None] | None]:
        """Decode the publications, or the first `most`, with the msgpack library. Rejected publications are None."""
        decoded: list[dict[str, bool | int | float | str | None] | None] = []
        at = 0
        lengths = np.frombuffer(self.lengths, np.uint32)[:most].tolist()
        for length, reason in zip(lengths, self._reasons()[:most], strict=True):
            piece = self.payload[at : at + length]
            decoded.append(None if reason else msgpack.unpackb(piece, strict_map_key=True))
            at += length
        return decoded

    def _reasons(self) -> list[int]:
        """Return each publication's rejection code, or 0 if it is valid."""
        return self._memory.words[self.count + 3 : 2 * self.count + 3].tolist()

    def _reason(self, reason: int, name: bytes, limits: BatchLimits) -> str:
        attribute = f"attribute {name.decode('utf-8', 'replace')!r}: " if name else ""
        return _REASONS[reason].format(
            attribute=attribute,
            attributes_max=limits.attributes_max,
            name_bytes_max=limits.name_bytes_max,
            string_bytes_max=limits.string_bytes_max,
        )

"""Sorts any number of readings by time, with an external merge sort.

Up to CHUNK_READINGS are sorted in memory. Beyond that, sorted chunks are spilled to a temporary file and merged.
"""

import heapq
import marshal
import tempfile
from collections.abc import Callable, Iterable, Iterator
from operator import itemgetter
from typing import IO, Final

from cluster.readings.source import Publication

CHUNK_READINGS: Final = 100_000
BLOCK_READINGS: Final = 256

type Timed = tuple[float, int, Publication]
"""A reading with its sort key: (timestamp, index in the source, publication)."""


def by_time(
    publications: Iterable[Publication], at: Callable[[Publication], float | None], chunk_readings: int = CHUNK_READINGS
) -> Iterator[Publication]:
    """Yield the readings sorted by time, oldest first.

    The sort is stable. A reading without a time stays after the reading that preceded it.

    Args:
        at: Returns a reading's timestamp, or None.
        chunk_readings: The number of readings to hold in memory.
    """
    with tempfile.TemporaryFile(prefix="kittiwake-") as file:
        chunks: list[list[int]] = []  # the file offsets of each chunk's blocks
        chunk: list[Timed] = []
        before = float("-inf")
        for place, publication in enumerate(publications):
            time = at(publication)
            before = before if time is None else time
            chunk.append((before, place, publication))
            if len(chunk) == chunk_readings:
                chunks.append(_write(file, chunk))
                chunk = []
        chunk.sort(key=itemgetter(0, 1))
        for _, _, publication in heapq.merge(*(_read(file, blocks) for blocks in chunks), chunk, key=itemgetter(0, 1)):
            yield publication


def _write(file: IO[bytes], chunk: list[Timed]) -> list[int]:
    chunk.sort(key=itemgetter(0, 1))
    places = []
    for start in range(0, len(chunk), BLOCK_READINGS):
        places.append(file.tell())
        marshal.dump(chunk[start : start + BLOCK_READINGS], file)
    return places


def _read(file: IO[bytes], blocks: list[int]) -> Iterator[Timed]:
    for place in blocks:
        file.seek(place)
        yield from marshal.load(file)

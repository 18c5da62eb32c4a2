"""Computes the deliveries that the demo's subscribers should get, by evaluating each filter on each reading.

    python -m actors.tools.demo.oracle '{"source": {"path": null, "count": 1000}, "filters": ["no2 > 40"]}'

writes one byte per publication to stdout, with bit k set if filter k matches. The readings are split among several
processes, which run at the lowest priority so as not to slow the cluster. Six filters cost 25 µs per reading.
"""

import contextlib
import itertools
import os
import subprocess
import sys

import msgspec

from cluster.language import parse
from cluster.readings import CityGenerator, MadridYear, Readings


class Source(msgspec.Struct, frozen=True):
    """A reproducible source of readings: a path, or `count` generated readings if `path` is None."""

    path: str | None
    count: int = 100_000
    limit: int | None = None
    encoding: str | None = None

    def open(self) -> Readings:
        """Open the readings. Raises ReadingsError."""
        if self.path is None:
            return CityGenerator(self.count if self.limit is None else self.limit)
        return MadridYear(self.path, self.encoding)


class Task(msgspec.Struct, frozen=True):
    """The work for one subprocess: evaluate the filters on the readings `[share::shares]` of the source."""

    source: Source
    filters: list[str]
    share: int = 0
    shares: int = 1


def expected_bits(task: Task) -> bytes:
    """Evaluate the task's filters, and return a one-byte bitmask per publication. Bit k is set if filter k matches."""
    tests = [(1 << place, parse(text).matches) for place, text in enumerate(task.filters)]
    return bytes(
        sum([bit for bit, holds in tests if holds(publication)])
        for publication in itertools.islice(task.source.open(), task.share, task.source.limit, task.shares)
    )


class Oracle:
    """Computes the expected deliveries in parallel subprocesses. Leaving the context kills any still running."""

    def __init__(self, source: Source, filters: list[str], shares: int = 1) -> None:
        self._processes = [
            subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, msgspec.json.encode(task).decode()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                start_new_session=True,  # the demo handles Ctrl-C and kills these processes
            )
            for task in (Task(source, filters, share, shares) for share in range(shares))
        ]

    def __enter__(self) -> Oracle:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
            for pipe in (process.stdout, process.stderr):
                assert pipe is not None, "both are pipes"
                pipe.close()

    def result(self) -> bytes:
        """Block until the subprocesses finish, and return their `expected_bits` in the order of the publications.

        Raises:
            RuntimeError: A process failed. The message includes its stderr.
        """
        shares = []
        for process in self._processes:
            bits, stderr = process.communicate()
            if process.returncode != 0:
                last = stderr.decode(errors="replace").strip()
                raise RuntimeError(f"the oracle ended with exit code {process.returncode}: {last}")
            shares.append(bits)
        together = bytearray(sum(map(len, shares)))
        for share, bits in enumerate(shares):
            together[share :: len(shares)] = bits
        return bytes(together)


def main() -> None:
    """Run the JSON task in the first argument, and write the result to stdout."""
    with contextlib.suppress(OSError):
        os.nice(19)
    task = msgspec.json.decode(sys.argv[1], type=Task)
    sys.stdout.buffer.write(expected_bits(task))


if __name__ == "__main__":
    main()

"""Run the matched output writer under load: python -m bench.spark.load --folder OUT --rate 5000

Appends a batch of generated readings every 10 ms, each matched by two clients. Prints one JSON object:

    rows, segments     rows written and segments sealed
    first_us, last_us  time_released of the first and last row
    cpu_share          the writer's CPU load in cores, excluding load generation
    stored_p99_ms      latency from an append until it is on disk
"""

import argparse
import json
import math
import sys
import threading
import time
from pathlib import Path

import msgpack

from actors.broker.storage.output_writer import OutputWriter
from cluster.config import Config, OutputSettings
from cluster.messages import AppendOutput, Event, NameOutputClients, OutputState, SealOutput, Stored
from cluster.messages.matched import Matched, MatchedRun, MatcherHits
from cluster.output.manifest import Claim
from cluster.readings.generator import CityGenerator
from cluster.wire.columns import UINT32, UINT64, pack

TICK_S = 0.01
CLIENTS = {1: "dashboard", 2: "lab"}
POOL = 64
"""The number of distinct batches, which are written in a cycle."""


def batches(size: int) -> list[MatcherHits]:
    """Return POOL batches of `size` matched readings each."""
    readings = iter(CityGenerator(POOL * size, seed=1))
    found = []
    for _ in range(POOL):
        payloads = [msgpack.packb(next(readings)) for _ in range(size)]
        found.append(
            MatcherHits(
                matched=pack(UINT32, range(size)),
                notifications=pack(UINT32, [len(CLIENTS)] * size),
                clients=pack(UINT64, list(CLIENTS) * size),
                matches=pack(UINT32, [1] * (size * len(CLIENTS))),
                numbers=pack(UINT32, [number % 50 for number in range(size * len(CLIENTS))]),
                lengths=pack(UINT32, map(len, payloads)),
                payload=b"".join(payloads),
            )
        )
    return found


class Load:
    """Feeds generated matches to an OutputWriter and measures it."""

    def __init__(self, folder: Path, slot: int, segment_age_s: float) -> None:
        self._folder = folder
        self._appended_s: dict[int, float] = {}
        self._delays_s: list[float] = []
        self._lock = threading.Lock()
        self._stored = 0
        self._segments = 0
        self._failure: BaseException | None = None
        config = Config(
            data_directory=str(folder), output=OutputSettings(path=str(folder), segment_age_s=segment_age_s)
        )
        self._writer = OutputWriter(config, slot, Claim("bench", 1), emit=self._on_event, failed=self._failed)
        self._rows = 0
        self._number = 0

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Stored):
            now = time.monotonic()
            with self._lock:
                for number in range(self._stored + 1, event.upto + 1):
                    self._delays_s.append(now - self._appended_s.pop(number))
                self._stored = event.upto
        elif isinstance(event, OutputState):
            self._segments = event.segments

    def _failed(self, error: BaseException) -> None:
        self._failure = error

    def run(self, rate: float, seconds: float) -> dict[str, float]:
        size = max(1, round(rate * TICK_S))
        hits = batches(size)
        self._writer.perform(NameOutputClients(list(CLIENTS.items()), []))
        begin, cpu, own = time.monotonic(), time.process_time(), time.thread_time()
        inside = 0.0
        first_us = time.time_ns() // 1000
        while (due := begin + self._number * TICK_S) < begin + seconds:
            if (wait := due - time.monotonic()) > 0:
                time.sleep(wait)
            if self._failure is not None:
                raise self._failure
            now_us = time.time_ns() // 1000
            run = MatchedRun("laro", 7, self._rows + 1, size, 0, now_us, now_us - 1000)
            self._number += 1
            with self._lock:
                self._appended_s[self._number] = time.monotonic()
            asked = AppendOutput(self._number, Matched(1, size, [run], [hits[self._number % POOL]]), True)
            before = time.thread_time()
            self._writer.perform(asked)
            self._writer.flush()
            inside += time.thread_time() - before
            self._rows += size
        last_us = time.time_ns() // 1000
        wall = time.monotonic() - begin
        used = time.process_time() - cpu - (time.thread_time() - own - inside)
        self._writer.perform(SealOutput())
        self._writer.close()
        late = sorted(self._delays_s)
        return {
            "rows": self._rows,
            "segments": self._segments,
            "first_us": first_us,
            "last_us": last_us,
            "cpu_share": round(used / wall, 4),
            "stored_p99_ms": round(1000 * late[math.ceil(0.99 * len(late)) - 1], 1) if late else math.nan,
        }


def main(arguments: list[str] | None = None) -> int:
    """Run the load; returns the exit status."""
    parser = argparse.ArgumentParser(prog="python -m bench.spark.load", description=__doc__)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--slot", type=int, default=0)
    parser.add_argument("--rate", type=float, default=5000.0)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--segment-age-s", type=float, default=5.0)
    options = parser.parse_args(arguments)
    load = Load(options.folder, options.slot, options.segment_age_s)
    print(json.dumps(load.run(options.rate, options.seconds)), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())

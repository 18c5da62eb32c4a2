"""Records what an operator and a load balancer see during a fault: the status, `/ready`, and the open connections."""

import contextlib
import http.client
import itertools
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from bench.machines import balancer, paths
from bench.machines.hosts import Host
from bench.machines.site import Site
from cluster.errors import KittiwakeError

READY_PORT = 7401
READY_S = 1.0
"""How long a node may take to answer `/ready`, as in the shipped HAProxy configuration."""
NO_STATUS = "(no coordinator answers)"

Status = dict[str, Any]


class Observer:
    """Observes one fault of `host`, which begins when the observer is created.

    Args:
        before: The status before the fault.
    """

    def __init__(self, site: Site, host: Host, before: Status) -> None:
        self._site, self._host = site, host
        self.statuses = [before]
        self._texts: dict[str, str] = {}
        """The status's faults. Those that differ only in their durations are kept once."""
        self._answers: dict[str, list[tuple[float, str]]] = {node.name: [] for node in site.nodes}
        self._held = balancer.connections(host)
        self._held_before = len(self._held)
        self._left_s: float | None = None
        self._dropped_before = paths.count_dropped()
        self._begin = time.monotonic()

    @property
    def have_clients_left(self) -> bool:
        return self._left_s is not None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Take samples until the block ends. Each source has a thread, because any of them may hang."""
        ended = threading.Event()

        def repeat(sample: Callable[[], None], interval_s: float) -> None:
            while not ended.wait(interval_s):
                sample()

        sources: list[tuple[Callable[[], None], float]] = [(self._ask_status, 1.0), (self._list_connections, 0.25)]
        sources += [(partial(self._ask_ready, node), 0.5) for node in self._site.nodes]
        with ThreadPoolExecutor(len(sources)) as threads:
            samplers = [threads.submit(repeat, *source) for source in sources]
            try:
                yield
            finally:
                ended.set()
        for sampler in samplers:
            sampler.result()

    def results(self) -> dict[str, Any]:
        names = {node.address: node.name for node in self._site.nodes}
        return {
            "evicted": sorted(names[address] for address in emptied_machines(self.statuses)),
            "recoveries": count_recoveries(self.statuses),
            "dropped": paths.count_dropped() - self._dropped_before,
            "connections": self._held_before,
            "left_s": self._left_s,
            "ready": {name: _changes(answers) for name, answers in self._answers.items()},
            "status": list(self._texts.values()),
        }

    def _elapsed_s(self) -> float:
        return round(time.monotonic() - self._begin, 1)

    def _ask_status(self) -> None:
        try:
            self.statuses.append(status := self._site.status())
        except KittiwakeError:
            texts = [NO_STATUS]
        else:
            findings = [*status["health"], *status.get("warnings", [])]
            texts = [f"{one['text']}; next: {one['advice']}" for one in findings]
        for text in texts:
            self._texts.setdefault(re.sub(r"[\d.]+ (ms|s|min)\b", "", text), f"{self._elapsed_s()} s: {text}")

    def _ask_ready(self, node: Host) -> None:
        with contextlib.closing(http.client.HTTPConnection(node.address, READY_PORT, timeout=READY_S)) as connection:
            try:
                connection.request("GET", "/ready")
                with connection.getresponse() as response:
                    answer = f"{response.status} {response.read().decode().strip()}"
            except ConnectionRefusedError:
                answer = "refused"
            except OSError, http.client.HTTPException:
                answer = "no answer"
        self._answers[node.name].append((self._elapsed_s(), answer))

    def _list_connections(self) -> None:
        if self._left_s is None:
            self._held &= balancer.connections(self._host)
            self._left_s = None if self._held else self._elapsed_s()


def _changes(answers: Sequence[tuple[float, str]]) -> list[str]:
    return [f"{next(same)[0]} s: {answer}" for answer, same in itertools.groupby(answers, lambda one: one[1])]


def emptied_machines(statuses: Sequence[Status]) -> set[str]:
    """Return the machines on which, in a later status, none of the slices of the first status runs any more."""

    def slices(status: Status) -> set[tuple[str, str, int, int]]:
        return {(row["host"], row["layer"], row["slot"], row["incarnation"]) for row in status["members"]}

    first, *later = (slices(one) for one in statuses if all("host" in row for row in one["members"]) and one["members"])
    machines = {host for host, *_ in first}
    return {machine for now in later for machine in machines - {host for host, *_ in first & now}}


def count_recoveries(statuses: Sequence[Status]) -> int:
    """Return how many recoveries have ended since the first status. Each coordinator counts its own from 0."""
    counts = {(one["coordinator"]["host"], one["coordinator"]["pid"]): one["recovered"] for one in statuses}
    return int(sum(counts.values()) - statuses[0]["recovered"])

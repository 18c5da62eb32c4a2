"""Sends changed aggregates to one destination, in a thread of its own, so that an outage there stops nothing else.

Nothing is queued: the destination has a position, and the tables have the rows that changed after it.
"""

import logging
import random
import threading
import time
from collections.abc import Callable
from typing import Literal

from actors.broker.startup.owners import take_table
from actors.services.pipeline.loader import RETRY_S, describe
from actors.services.pipeline.places import settings_of
from cluster.config import Config
from cluster.config.pipeline import aggregate_name
from cluster.failure_policy import FailurePolicy
from cluster.health.pipeline_status import ExportStatus
from cluster.output.disk import open_disk

CHECK_S = 30.0
"""Interval between exports without new rows, which repair a database that was restored from a backup."""

log = logging.getLogger("kittiwake")


class Exporter:
    """`run` blocks one thread. Another thread may call `statuses`, set `due`, and replace `config`."""

    def __init__(self, config: Config, to: Literal["postgres", "broker"]) -> None:
        self.config = config
        self.due = threading.Event()
        self._to = to
        self._send: Callable[[str], None] | None = None
        self._taken: set[str] = set()  # the aggregates that are known to be this cluster's
        self._waiting: dict[str, tuple[float, str]] = {}
        """For each table that is being sent or has failed: since when, and the error."""

    def statuses(self) -> list[ExportStatus]:
        now_s = time.monotonic()
        waits = {name: self._waiting.get(name, (now_s, "")) for name in self._names()}
        return [ExportStatus(table=name, to=self._to, lag_s=now_s - at, error=why) for name, (at, why) in waits.items()]

    def run(self) -> None:
        failures = FailurePolicy(1, RETRY_S, random.random)
        while True:
            self.due.clear()
            failed = [name for name in self._names() if not self._export(name)]
            if len(failed) == len(self._names()) > 0:
                # Every failure counts as an outage, because an aggregate that is set aside would stay wrong forever.
                time.sleep(failures.failed("outage", 0, time.monotonic()).delay_s)
            else:
                failures.accepted(1)
                self.due.wait(RETRY_S[1] / 10 if failed else CHECK_S)

    def _names(self) -> list[str]:
        assert self.config.pipeline is not None
        tables = self.config.pipeline.tables.items()
        wanted = [(name, table) for name, table in tables if table.publish or self._to == "postgres"]
        return [aggregate_name(name, period) for name, table in wanted for period in table.every]

    def _export(self, name: str) -> bool:
        since_s, former = self._waiting.setdefault(name, (time.monotonic(), ""))
        try:
            if name not in self._taken:
                take_table(self.config, open_disk(settings_of(self.config).to), name.rpartition("_")[0])
                self._taken.add(name)
            self._send = self._send or self._open()
            self._send(name)
        except Exception as error:  # also those of deltalake and pyarrow, which have no common base class
            if (reason := describe(error)) != former:
                log.warning("%s to %s: %s; retrying", name, self._to, reason)
            self._waiting[name] = since_s, reason
            return False
        del self._waiting[name]
        return True

    def _open(self) -> Callable[[str], None]:
        if self._to == "postgres":
            from actors.services.pipeline.postgres import PostgresCopy

            return PostgresCopy(self.config).send
        from actors.services.pipeline.publishing import AggregatePublisher

        return AggregatePublisher(self.config).send

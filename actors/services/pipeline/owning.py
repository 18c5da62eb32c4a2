"""Decides which of the configured tables a cluster may change, and with which retention."""

import time
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from actors.broker.startup.owners import (
    TABLE_LIMITS,
    ForeignDataError,
    keep_dropped_table,
    take_table,
    unrecorded_tables,
)
from actors.services.pipeline.places import settings_of
from cluster.config import Config
from cluster.config.pipeline import PipelineSettings, TableSettings
from cluster.errors import SparkError
from cluster.output.disk import open_disk
from cluster.output.leases import READ_S, Leases


class Permitted(NamedTuple):
    settings: PipelineSettings
    """The cluster's own tables, each with the longest retention of the clusters that write it."""
    held: dict[str, str]
    """For each table whose retention is longer than configured, the reason."""


class OwnTables:
    """Takes the configured tables that are no other cluster's. `refused` has the reason for each of the rest.

    Raises:
        ForeignDataError: All tables are another cluster's.
        OSError, StoreError: The lake or the store is unusable.
    """

    def __init__(self, config: Config) -> None:
        self._config, self._settings = config, settings_of(config)
        self.lake = open_disk(self._settings.to)
        self.refused: dict[str, str] = {}
        self._leases: dict[str, Leases | None] = {}
        self._take(list(self._settings.tables))
        if not self._leases:
            raise ForeignDataError("; ".join(dict.fromkeys(self.refused.values())))
        self._keep_dropped()

    def _keep_dropped(self) -> None:
        """Record the cluster as the owner of the tables without a record that have read its output.

        Such a table left the configuration before owners were recorded. Another cluster could otherwise adopt it, and
        its retention would then delete this cluster's rows.
        """
        if not (names := unrecorded_tables(self.lake)):
            return
        from deltalake.exceptions import DeltaError

        from actors.broker.storage.output_storage import output_location
        from cluster.output.identity import log_ids
        from cluster.spark.pipeline.delta import Table

        own_logs = log_ids(open_disk(output_location(self._config)))
        for name in names:
            table = Table(self.lake, name)
            with suppress(SparkError, DeltaError):  # another program's table, or one that no pipeline can continue
                if table.refresh() and table.state.positions.keys() & own_logs:
                    keep_dropped_table(self._config, self.lake, name)

    def _take(self, names: list[str]) -> None:
        self._taken_s = time.monotonic()
        for name in names:
            try:
                self._leases[name] = take_table(self._config, self.lake, name)
                self.refused.pop(name, None)
            except ForeignDataError as error:
                self.refused[name] = str(error)

    def check(self, name: str) -> None:
        """Raise ForeignDataError if the table is another cluster's."""
        if name in self.refused:
            raise ForeignDataError(self.refused[name])

    def permitted(self) -> Permitted:
        """Renew this cluster's leases, and return what applies now. Raises OSError or StoreError."""
        if time.monotonic() - self._taken_s >= READ_S:  # the operator may have deleted another cluster's record
            self._take(list(self.refused))
        tables, held = {name: self._settings.tables[name] for name in self._leases}, {}
        for name, leases in self._leases.items():
            if leases is None:
                continue
            leases.renew()
            for path, lease in leases.others(time.time()).items():
                if (longer := _with_longer(tables[name], lease.limits)) != tables[name]:
                    tables[name], held[name] = longer, leases.describe(path, lease)
        return Permitted(replace(self._settings, tables=tables), held)


def _with_longer(table: TableSettings, limits: dict[str, float]) -> TableSettings:
    shorter = [key for key in TABLE_LIMITS if (own := getattr(table, key)) and own < limits.get(key, own + 1)]
    return replace(table, **{key: limits.get(key) for key in shorter})

"""A pipeline with hourly and daily aggregates of meters (`meters.py`), in a process that can be measured and killed."""

import contextlib
import json
import os
import select
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
from deltalake import DeltaTable

from bench.common.brokers import THIS_CHECKOUT, inside, kittiwake_of
from bench.common.process import command_cpu_s, cpu_s, tree_cpu_s
from bench.spark.meters import KEY
from cluster.output.disk import LocalDisk
from cluster.output.identity import ensure_id

TABLE = "meters"
ZONE = "Europe/Madrid"


class Cost(NamedTuple):
    cpu_s: float
    """Of the pipeline's process, its JVM and local Spark's Python workers."""
    python_s: float
    """Of the pipeline's process alone."""


class Lake:
    """The configuration, the log and the tables in one folder.

    Args:
        checkout: The checkout whose pipeline runs.
        spark: The setting `pipeline.spark`.
    """

    def __init__(self, folder: Path, checkout: Path = THIS_CHECKOUT, spark: str = "local") -> None:
        self.log, self.tables, self._config = folder / "output", folder / "lake", folder / "config.yaml"
        self._checkout = checkout
        self._process: subprocess.Popen[str] | None = None
        table = {"key": KEY, "every": ["1h", "1d"], "timezone": ZONE, "stamps": "end"}
        pipeline = {"to": str(self.tables), "spark": spark, "tables": {TABLE: table}}
        self.log.mkdir(parents=True)
        ensure_id(LocalDisk(self.log))
        sections = {"data_directory": str(folder), "output": {"path": "output"}, "pipeline": pipeline}
        self._config.write_text(json.dumps(sections))

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Start the pipeline, and kill it with its JVM at the end."""
        words = [kittiwake_of(self._checkout)[0], "-P", str(Path(__file__).with_name("rounds.py")), str(self._config)]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen(words, start_new_session=True, **pipes, **inside(self._checkout)) as self._process:
            try:
                self.wait()
                yield
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(self.pid, signal.SIGKILL)

    def begin(self, request: str = "") -> None:
        """Make the pipeline load all waiting rows. `request` can first ask for `rebuild` or `import PATH`."""
        assert self._process is not None
        print(request, file=self._process.stdin, flush=True)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Return whether the pipeline has caught up within the timeout."""
        assert self._process is not None
        assert self._process.stdout is not None
        if not select.select([self._process.stdout], [], [], timeout_s)[0]:
            return False
        if not self._process.stdout.readline():
            raise RuntimeError("the pipeline has failed")
        return True

    def catch_up(self, request: str = "") -> Cost:
        before = tree_cpu_s(self.pid), cpu_s(self.pid)
        self.begin(request)
        self.wait()
        return Cost(tree_cpu_s(self.pid) - before[0], cpu_s(self.pid) - before[1])

    def command(self, *arguments: object) -> float:
        """Run `kittiwake pipeline` with these arguments, and return its CPU time, including the start of Spark."""
        words = [*kittiwake_of(self._checkout), "pipeline", *map(str, arguments), "--config", str(self._config)]
        return command_cpu_s(words, **inside(self._checkout))

    def query(self, suffix: str, statement: str) -> list[tuple[Any, ...]]:
        """Run SQL in DuckDB, in which `t` is the table of rows, or with a suffix such as `_1d` its aggregates."""
        with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
            files = DeltaTable(self.tables / f"{TABLE}{suffix}").file_uris()
            database.read_parquet(files, union_by_name=True).create_view("t")
            return database.execute(statement).fetchall()

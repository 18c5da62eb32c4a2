"""Starts a local Spark session configured for the matched output.

Differences from Spark's defaults:

* the web UI is off, and all sockets listen on loopback only;
* the driver has 1 GiB of memory, and only errors are logged;
* the session timezone is UTC, and Parquet timestamps are microseconds instead of INT96, as in the matched output;
* there are two shuffle partitions per core, because 200 tasks are pure overhead for small inputs;
* Python workers use this interpreter and this copy of the `cluster` package.
"""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from pyspark.sql import SparkSession

import cluster
from cluster.spark.java import Java, find_java, java_home
from cluster.spark.source import MatchedOutput

LOOPBACK = "127.0.0.1"
JAVA_OPTIONS = "spark.driver.extraJavaOptions"

FEW_ROWS = 300_000
SETTINGS_FOR_FEW = {
    JAVA_OPTIONS: "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
}
"""Spark settings for batch queries below FEW_ROWS rows, where code generation takes longer than it saves."""


def session(app: str, *, java: str | None = None, **conf: object) -> SparkSession:
    """Return a local Spark session with the `kittiwake` data source registered. The caller must stop it.

    If this process already has a session, it is returned with the modifiable settings of `conf` applied.

    Args:
        java: The Java runtime for a new session; see `find_java`.
        conf: Spark settings that override the defaults, as in `session("x", **{"spark.driver.memory": "4g"})`.

    Raises:
        SparkError: No usable Java runtime was found.
    """
    given = {name: _text(value) for name, value in conf.items()}
    active = SparkSession.getActiveSession()
    if active is not None:
        for name, value in given.items():
            if active.conf.isModifiable(name):
                active.conf.set(name, value)
        return register(active)
    found = find_java(java)
    settings = {**_defaults(), **given}
    settings[JAVA_OPTIONS] = " ".join([*_java_options(found), given.get(JAVA_OPTIONS, "")]).strip()
    builder = SparkSession.builder.appName(app)
    for name, value in settings.items():
        builder = builder.config(name, value)
    with java_home(found) as home, _variables(_launch_environment(home)), _unwarned():
        started = builder.getOrCreate()
    return register(started)


def register(spark: SparkSession) -> SparkSession:
    """Register the `kittiwake` data source with an existing session, and return the session.

    The session's Python workers must be able to import `cluster`.
    """
    with _unwarned():
        spark.dataSource.register(MatchedOutput)
    return spark


def _defaults() -> dict[str, str]:
    cores = os.cpu_count() or 1
    return {
        "spark.master": f"local[{cores}]",
        "spark.driver.host": LOOPBACK,
        "spark.driver.bindAddress": LOOPBACK,
        "spark.driver.memory": "1g",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.sql.session.timeZone": "UTC",
        "spark.sql.shuffle.partitions": str(2 * cores),
        "spark.sql.execution.arrow.pyspark.enabled": "true",
        "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS",
        "spark.sql.streaming.metricsEnabled": "false",
        "spark.executorEnv.PYTHONPATH": _python_path(),
    }


def _java_options(java: Java) -> list[str]:
    options = [f"-Dlog4j2.configurationFile={Path(__file__).with_name('log4j2.properties').as_uri()}"]
    if java.major >= 24:
        # Suppress the warnings of newer Java versions about Netty's and Arrow's native memory access.
        options += ["--sun-misc-unsafe-memory-access=allow", "--enable-native-access=ALL-UNNAMED"]
    return options


def _launch_environment(home: Path) -> dict[str, str]:
    return {
        "JAVA_HOME": str(home),
        "SPARK_LOCAL_IP": LOOPBACK,
        "PYSPARK_PYTHON": sys.executable,
        "PYSPARK_DRIVER_PYTHON": sys.executable,
        "PYTHONPATH": _python_path(),
    }


def _python_path() -> str:
    here = str(Path(cluster.__file__).resolve().parents[1])
    others = [part for part in os.environ.get("PYTHONPATH", "").split(os.pathsep) if part and part != here]
    return os.pathsep.join([here, *others])


@contextmanager
def _unwarned() -> Iterator[None]:
    """Suppress pyspark's warning about an untested pandas version. This package does not use pandas."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="PySpark does not yet fully support pandas", category=FutureWarning)
        yield


@contextmanager
def _variables(values: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)

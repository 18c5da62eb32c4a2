"""Starts a Spark session configured for the matched output: locally, on a cluster, or through Spark Connect.

The session timezone is UTC, and Parquet timestamps are microseconds instead of INT96, as in the matched output. If this
module starts the JVM, it also departs from Spark's defaults in that:

* the web UI is off, the driver has 1 GiB of memory (half of that if less than 1.5 GiB is usable), and
  only errors are logged;
* generated methods are short enough for the JVM to compile them;
* with a master on this machine, all sockets listen on loopback only, and there are two shuffle partitions per core,
  because 200 tasks are pure overhead for small inputs;
* local Python workers use this interpreter and this copy of the `cluster` package.
"""

import logging
import os
import re
import sys
import tempfile
import time
import warnings
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from pathlib import Path
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary, WeakSet

import pyspark
from pyspark import SparkConf, SparkContext
from pyspark.sql import SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StringType

from cluster.errors import SparkError
from cluster.helpers.installation import IMPORT_ROOT, source_name
from cluster.helpers.loopback import is_loopback
from cluster.helpers.resources import usable_memory, whole_cores
from cluster.spark.java import find_java, java_home
from cluster.spark.versions import check_pyspark, check_versions, refusing_other_masters

LOOPBACK = "127.0.0.1"
JAVA_OPTIONS = "spark.driver.extraJavaOptions"
QUERY_SETTINGS = {"spark.sql.session.timeZone": "UTC", "spark.sql.parquet.outputTimestampType": "TIMESTAMP_MICROS"}

PROBE_AGAIN_S = 600  # a probe of the executors may also fail because a worker is lost
TASK_HEAP_BYTES = 128 * 2**20  # the heap that each parallel task needs
FEW_ROWS = 300_000
SETTINGS_FOR_FEW = {
    JAVA_OPTIONS: "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
}
"""Spark settings for batch queries below FEW_ROWS rows, where code generation takes longer than it saves."""
SETTINGS_FOR_MANY = {JAVA_OPTIONS: "-XX:+UseParallelGC"}
"""Spark settings for the other queries of `kittiwake analyse`, which need throughput and not short pauses."""

_registered: WeakSet[SparkSession] = WeakSet()
_with_package: WeakSet[SparkSession] = WeakSet()
_lacks_package_until: WeakKeyDictionary[SparkSession, float] = WeakKeyDictionary()
_log = logging.getLogger(source_name(__name__))


def session(app: str, *, master: str | None = None, java: str | None = None, **conf: object) -> SparkSession:
    """Return a Spark session, with the `kittiwake` data source registered. The caller stops it.

    If this process already has a session, it is returned with the modifiable settings of `conf` applied.

    Args:
        master: `local`, a master's URL such as `spark://host:7077`, or a Spark Connect URL, `sc://host:15002`. Defaults
            to the one that spark-submit, SPARK_REMOTE or spark-defaults.conf gives, and else to `local`.
        java: The Java runtime for a new session; see `find_java`.
        conf: Spark settings that override the defaults, as in `session("x", **{"spark.driver.memory": "4g"})`.

    Raises:
        SparkError: Spark is too old, no usable Java runtime was found, or Spark Connect's client is not installed.
    """
    return register(plain_session(app, master=master, java=java, **conf))


def plain_session(app: str, *, master: str | None = None, java: str | None = None, **conf: object) -> SparkSession:
    """Like `session`, but without the data source, whose registration starts a Python worker."""
    check_pyspark()
    settings = {name: _text(value) for name, value in conf.items()}
    spark = SparkSession.getActiveSession()
    if spark is None:
        master = master or settings.pop("spark.remote", None) or settings.get("spark.master")
        remote = master if master else os.environ.get("SPARK_REMOTE")
        if remote and remote.startswith("sc://"):
            spark, settings = _connect(app, remote), QUERY_SETTINGS | settings
        else:
            spark, settings = _start(app, master, java, settings), {}
    for name, value in settings.items():
        if spark.conf.isModifiable(name):
            spark.conf.set(name, value)
    return spark


def register(spark: SparkSession) -> SparkSession:
    """Register the `kittiwake` data source with an existing session, and return the session.

    The session's Python workers must have Kittiwake installed.

    Raises:
        SparkError: Spark or Java is too old.
    """
    check_versions(spark)
    if spark not in _registered:  # Spark warns about every repetition
        from cluster.spark.source import MatchedOutput

        with _unwarned():
            spark.dataSource.register(MatchedOutput)
        _registered.add(spark)
    return spark


def is_local(spark: SparkSession) -> bool:
    """Return whether the session's tasks run on this machine, in the driver's JVM."""
    return not is_connect(spark) and _is_local(spark.conf.get("spark.master") or "")


def has_package(spark: SparkSession, otherwise: str) -> bool:
    """Return whether the executors have this version of this package. If not, log what happens `otherwise`."""
    if time.monotonic() < _lacks_package_until.get(spark, 0):
        return False
    if spark not in _with_package:
        try:
            probe = F.udf(_package_version, StringType(), useArrow=False)
            ((found,),) = spark.range(1, numPartitions=1).select(probe()).collect()
            problem = "" if found in ("", _package_version()) else f"have Kittiwake {found}"
        except Exception as error:  # Py4J's errors and Spark's have no common base class
            problem = f"cannot import Kittiwake ({type(error).__name__})"
        if problem:
            _log.warning("Spark's executors %s, so %s", problem, otherwise)
            _lacks_package_until[spark] = time.monotonic() + PROBE_AGAIN_S
            return False
        _with_package.add(spark)
    return True


def _package_version() -> str:
    """Return nothing for a copy that is not installed. An executor must import this module to call the function."""
    with suppress(metadata.PackageNotFoundError):
        return metadata.version("kittiwake")
    return ""


def is_connect(spark: SparkSession) -> bool:
    return ".connect." in type(spark).__module__


def _is_local(master: str) -> bool:
    return master.partition("[")[0] == "local"


def _connect(app: str, url: str) -> SparkSession:
    try:
        with _unwarned():
            return SparkSession.builder.appName(app).remote(url).getOrCreate()
    except ImportError as error:
        raise SparkError(f"Spark Connect needs more packages; install kittiwake[connect]: {error}") from error


def _start(app: str, master: str | None, java: str | None, given: dict[str, str]) -> SparkSession:
    """Start a classic session, whose driver is this process's JVM."""
    heap = "1g"  # Spark's default
    with ExitStack() as starting:
        if "PYSPARK_GATEWAY_PORT" in os.environ:  # spark-submit has started the JVM, and its settings come first
            SparkContext._ensure_initialized()
            submitted = SparkConf()
            heap = submitted.get("spark.driver.memory", heap)
            settings = {name: value for name, value in QUERY_SETTINGS.items() if not submitted.contains(name)} | given
        else:
            runtime = find_java(java)
            master = master or _configured_master() or "local"
            settings = _defaults(master) | given
            settings[JAVA_OPTIONS] = " ".join([*_java_options(), given.get(JAVA_OPTIONS, "")]).strip()
            home = starting.enter_context(java_home(runtime))
            starting.enter_context(_variables(_launch_environment(home, master)))
        if master is not None:  # for Spark, `local` means a single core
            settings["spark.master"] = (
                _local_master(settings.get("spark.driver.memory", heap)) if master == "local" else master
            )
        if master is None or master.startswith("spark://"):
            starting.enter_context(refusing_other_masters(master))
        builder = SparkSession.builder.appName(app)
        for name, value in settings.items():
            builder = builder.config(name, value)
        with _unwarned():
            return builder.getOrCreate()


def _local_master(heap: str) -> str:
    """Return a master with a task for each usable core, or as many as a heap of this size, such as `4g`, can hold."""
    size = re.match(r"\s*(\d+)([kmgt])", heap.lower())
    tasks = int(size[1]) * 1024 ** " kmgt".index(size[2]) // TASK_HEAP_BYTES if size else whole_cores()
    return f"local[{max(min(whole_cores(), tasks), 1)}]"


def _configured_master() -> str | None:
    """Return the master that Spark would take from the environment or from spark-defaults.conf."""
    found = re.search(r"--master[ =]+['\"]?([^\s'\"]+)", os.environ.get("PYSPARK_SUBMIT_ARGS", ""))
    return found[1] if found else configured("spark.master")


def configured(name: str) -> str | None:
    """Return the value of a setting in spark-defaults.conf."""
    folder = os.environ.get("SPARK_CONF_DIR") or Path(os.environ.get("SPARK_HOME") or pyspark.__path__[0], "conf")
    with suppress(OSError):
        defaults = Path(folder, "spark-defaults.conf").read_text(encoding="utf-8", errors="replace")
        if found := re.search(rf"^\s*{re.escape(name)}[\s=:]+(\S+)", defaults, re.MULTILINE):
            return found[1]
    return None


def _is_on_this_machine(master: str) -> bool:
    return _is_local(master) or is_loopback(urlsplit(master.partition(",")[0]).hostname or "")


def _defaults(master: str) -> dict[str, str]:
    settings = QUERY_SETTINGS | {
        "spark.driver.memory": "1g" if usable_memory()[0] >= 3 << 29 else "512m",  # the threshold is 1.5 GiB
        "spark.sql.codegen.hugeMethodLimit": "8000",  # the JVM only interprets a generated method that is longer
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
        "spark.sql.execution.arrow.pyspark.enabled": "true",
        "spark.sql.streaming.metricsEnabled": "false",
    }
    if _is_on_this_machine(master):  # executors on other machines must be able to connect to the driver
        settings["spark.driver.host"] = settings["spark.driver.bindAddress"] = LOOPBACK
        settings["spark.sql.shuffle.partitions"] = str(2 * whole_cores())
    if _is_local(master):
        settings["spark.executorEnv.PYTHONPATH"] = _python_path()
    return settings


def _java_options() -> list[str]:
    options = [f"-Dlog4j2.configurationFile={Path(__file__).with_name('log4j2.properties').as_uri()}"]
    options.append("-Duser.language=en")  # in a Turkish locale, Spark's `lower` would differ from the broker's
    # The JVM ignores TMPDIR, and cannot load the libraries that it unpacks if /tmp is mounted noexec.
    options.append(f'-Djava.io.tmpdir="{tempfile.gettempdir()}"')
    return options


def _launch_environment(home: Path, master: str) -> dict[str, str | None]:
    # With SPARK_REMOTE, Spark would refuse the master that the caller has chosen.
    variables = {"JAVA_HOME": str(home), "SPARK_REMOTE": None, "PYTHONPATH": _python_path()}
    if _is_on_this_machine(master):
        variables["SPARK_LOCAL_IP"] = LOOPBACK
        variables["PYSPARK_PYTHON"] = variables["PYSPARK_DRIVER_PYTHON"] = sys.executable
    if not any(os.path.realpath(entry) == os.getcwd() for entry in sys.path):
        # Spark starts its workers with `python -m`, so they would run a `csv.py` in the working directory.
        variables["PYTHONSAFEPATH"] = "1"
    return variables


def _python_path() -> str:
    here = str(IMPORT_ROOT.resolve())
    others = [part for part in os.environ.get("PYTHONPATH", "").split(os.pathsep) if part and part != here]
    return os.pathsep.join([here, *others])


@contextmanager
def _unwarned() -> Iterator[None]:
    """Suppress pyspark's warning about an untested pandas version. This package does not use pandas."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="PySpark does not yet fully support pandas", category=FutureWarning)
        yield


@contextmanager
def _variables(values: Mapping[str, str | None]) -> Iterator[None]:
    before = {name: os.environ.get(name) for name in values}
    _set_variables(values)
    try:
        yield
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)

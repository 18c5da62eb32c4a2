"""Refuses a Spark or a Java that is too old, also in a session that the caller has started.

A standalone master has no request for its version. It drops the registration of a driver whose classes differ from its
own, and the driver would wait for a minute and then blame the network. `refusing_other_masters` ends that wait.
"""

import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakSet

import pyspark
from py4j.protocol import Py4JError
from pyspark import SparkContext
from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from cluster.errors import SparkError
from cluster.spark.java import MAJOR, fault_of

SPARK_MIN = (4, 3)
LOOK_S = 1.0
"""The interval at which a starting Spark driver is polled. A master of the same version registers it sooner."""

# With VALUES, the driver evaluates the query itself, so the cluster needs no free executor.
_JAVA_VERSION = "SELECT java_method('java.lang.System', 'getProperty', 'java.version') FROM VALUES (1)"
_checked: WeakSet[SparkSession] = WeakSet()


def check_pyspark() -> None:
    """Raise SparkError if the installed pyspark is too old."""
    _check_spark("pyspark", pyspark.__version__)


def check_versions(spark: SparkSession) -> None:
    """Raise SparkError if pyspark, or the Spark or Java of the session's driver, is too old."""
    if spark in _checked:
        return
    check_pyspark()
    try:
        _check_spark("the session's Spark", spark.version)
    except PySparkException as error:
        if is_in_query_function(error):
            return
        raise
    with suppress(PySparkException):  # a shared server may forbid `java_method`
        if fault := fault_of(_java_version(spark)):
            raise SparkError(f"the session's Spark runs on {fault}; start it with Java {MAJOR} in JAVA_HOME")
    _checked.add(spark)


def is_in_query_function(error: PySparkException) -> bool:
    """Return whether Declarative Pipelines have refused a request, because they allow none while they plan a query."""
    return "ATTEMPT_ANALYSIS_IN_PIPELINE_QUERY_FUNCTION" in str(error)


def _check_spark(subject: str, version: str) -> None:
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < SPARK_MIN:
        raise SparkError(f"{subject} is version {version}; upgrade it to {SPARK_MIN[0]}.{SPARK_MIN[1]} or later")


def _java_version(spark: SparkSession) -> str:
    jvm: Any = vars(spark).get("_jvm")  # it is much faster than a first query, but Spark Connect has none
    return str(spark.sql(_JAVA_VERSION).collect()[0][0] if jvm is None else jvm.System.getProperty("java.version"))


@contextmanager
def refusing_other_masters(master: str | None) -> Iterator[None]:
    """Raise SparkError if the driver that this block starts waits for a master of another version of Spark.

    Args:
        master: A `spark://` URL, or None if spark-submit has chosen the master.
    """
    done, refused = threading.Event(), list[str]()

    def watch() -> None:
        has_waited = False
        with suppress(Py4JError, OSError):  # if the JVM exits, the block gets its own error
            while not done.wait(LOOK_S):
                jvm: Any = SparkContext._jvm
                waiting = None if jvm is None else _registering_thread(jvm)
                if waiting is not None and has_waited:
                    refused.extend(_other_masters(jvm, master))
                    if refused:
                        waiting.interrupt()
                    return
                has_waited = waiting is not None

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    except Py4JError:
        if not refused:
            raise
        raise SparkError(
            f"the master {refused[0]} runs another version of Spark than pyspark {pyspark.__version__}; both need the "
            f"same version, {SPARK_MIN[0]}.{SPARK_MIN[1]} or later"
        ) from None
    finally:
        done.set()


def _registering_thread(jvm: Any) -> Any:
    """Return the JVM's thread that waits for a standalone master to register the driver, or None."""
    stacks, text_of = jvm.Thread.getAllStackTraces(), jvm.org.apache.commons.lang3.ArrayUtils.toString
    return next((one for one in stacks if "waitForRegistration" in text_of(stacks[one])), None)


def _other_masters(jvm: Any, master: str | None) -> Iterator[str]:
    """Yield the masters that cannot decode a part of the registration. Unlike the registration, a request is answered.

    A master of the same version only logs that it does not know the request.
    """
    spark = jvm.org.apache.spark
    conf, profile = spark.SparkConf(), spark.resource.ResourceProfileBuilder().build()
    defaults = [getattr(spark.SecurityManager, f"$lessinit$greater$default${number}")() for number in (2, 3)]  # Scala's
    # Py4J cannot reach the driver's own RpcEnv. The last argument makes this one a client, which opens no port.
    client = spark.rpc.RpcEnv.create("kittiwake", "localhost", 0, conf, spark.SecurityManager(conf, *defaults), True)
    try:
        for address in (master or conf.get("spark.master")).removeprefix("spark://").split(","):
            url = f"spark://{address}"
            try:
                endpoint = client.setupEndpointRef(spark.rpc.RpcAddress.fromSparkURL(url), "Master")
                endpoint.askSync(profile, jvm.scala.reflect.ClassTag.Any())
            except Exception as error:  # pyspark converts some of Py4J's errors
                if "InvalidClassException" in str(error):
                    yield url
    finally:
        client.shutdown()

"""Has Spark check the expressions of `derive`, in a process of its own, because a JVM stays until its parent ends."""

import subprocess
import sys

import msgspec

from cluster.config.pipeline import PipelineSettings
from cluster.errors import ConfigError, SparkError

CHECK_S = 180.0
_STARTED = b"\0"  # the child prints this once Spark runs, followed by any error message


def check_derived(pipeline: PipelineSettings | None) -> list[str]:
    """Raise ConfigError for an invalid expression, or return a warning if this machine cannot run Spark."""
    if pipeline is None or not any(table.derive for table in pipeline.tables.values()):
        return []
    try:
        command, given = [sys.executable, "-P", "-m", __name__], msgspec.json.encode(pipeline)
        done = subprocess.run(command, input=given, capture_output=True, timeout=CHECK_S, check=False)
    except subprocess.TimeoutExpired:
        raise ConfigError(f"pipeline.tables: Spark has not checked `derive` within {CHECK_S:.0f} s") from None
    if _STARTED not in done.stdout:
        return ["pipeline.tables: `derive` is not checked, because Spark does not start here"]
    if done.returncode:
        reason = done.stdout.partition(_STARTED)[2] or b"pipeline.tables: cannot check `derive`: " + done.stderr[-500:]
        raise ConfigError(reason.decode(errors="replace"))
    return []


def _main() -> None:
    from cluster.spark.pipeline.derived import derived_type, strictly
    from cluster.spark.session import SETTINGS_FOR_FEW, session

    pipeline = msgspec.json.decode(sys.stdin.buffer.read(), type=PipelineSettings)
    master = "local" if (pipeline.spark or "").startswith("spark://") else pipeline.spark  # it needs no executors
    spark = session("kittiwake-check", master=master, java=None, **SETTINGS_FOR_FEW)
    sys.stdout.buffer.write(_STARTED)
    for name, table in pipeline.tables.items():
        try:
            with strictly(spark, table):
                for column in table.derive:
                    derived_type(spark, table, column)
        except SparkError as error:
            sys.stdout.buffer.write(f"pipeline.tables.{name}.{error}".encode())
            sys.exit(1)


if __name__ == "__main__":
    _main()

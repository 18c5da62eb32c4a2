"""Names the package's extra that installs a missing module."""

import sys

from cluster.errors import install_hint

RAY_PYTHON = (3, 14)
"""The newest Python for which the extra `broker` installs Ray."""
_BROKER = "cryptography ray numpy llvmlite msgpack sortedcontainers yaml uvloop websockets pyarrow prometheus_client"
EXTRA_OF = {
    **dict.fromkeys(_BROKER.split(), "broker"),
    **dict.fromkeys(("pyspark", "py4j", "deltalake"), "spark"),
    **dict.fromkeys(("pandas", "matplotlib"), "analytics"),
    **dict.fromkeys(("cronsim", "pyroaring", "cbor2", "google", "tzdata", "psutil"), "broker"),
    "aiohttp": "web",
    **dict.fromkeys(("re2", "httptools"), "ngsi"),
    "psycopg": "postgres",
    "apprise": "apprise",
    "confluent_kafka": "kafka",
}


def missing_extra(subject: str, extra: str, module: str | None) -> str:
    """Return the message that a command or a setting needs an extra, because a module is not installed."""
    if module is not None and module.partition(".")[0] == "ray" and sys.version_info[:2] > RAY_PYTHON:
        return (
            f"{subject} needs Ray, which is not available for this Python: install the extra `{extra}` with Python "
            f"3.11 to 3.{RAY_PYTHON[1]}, or run a broker without Ray with `kittiwake edge`"
        )
    return f"{subject} needs the extra `{extra}`, and {module} is not installed: {install_hint(extra)}"

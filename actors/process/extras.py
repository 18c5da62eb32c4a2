"""Names the package's extra that installs a missing module."""

from __future__ import annotations

from cluster.errors import install_hint

_BROKER = "cryptography ray numpy llvmlite msgpack sortedcontainers yaml uvloop websockets pyarrow prometheus_client"
EXTRA_OF = {
    **dict.fromkeys(_BROKER.split(), "broker"),
    **dict.fromkeys(("pyspark", "py4j", "pandas", "matplotlib", "deltalake"), "analytics"),
    **dict.fromkeys(("cronsim", "pyroaring", "cbor2", "google", "tzdata", "http_ece"), "broker"),
    "aiohttp": "web",
    **dict.fromkeys(("re2", "httptools"), "ngsi"),
    "psycopg": "postgres",
    "apprise": "apprise",
    "confluent_kafka": "kafka",
}


def missing_extra(subject: str, extra: str, module: str | None) -> str:
    """Return the message that a command or a setting needs an extra, because a module is not installed."""
    return f"{subject} needs the extra `{extra}`, and {module} is not installed: {install_hint(extra)}"

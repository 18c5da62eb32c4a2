"""Names the package's extra that installs a missing module."""

import sys
from importlib.util import find_spec

from cluster.errors import KittiwakeError, install_hint

RAY_PYTHON = (3, 14)
"""The only Python for which the extra `broker` installs Ray."""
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
        wanted, running = "{}.{}".format(*RAY_PYTHON), "{}.{}".format(*sys.version_info)
        return (
            f"{subject} needs Ray, which has no build for Python {running}. Get Python {wanted} with "
            f"`pip install uv && uv venv --seed --python {wanted} FOLDER`, activate that environment, and "
            f"{install_hint(extra)}. `kittiwake edge` runs a broker without Ray"
        )
    return f"{subject} needs the extra `{extra}`, and {module} is not installed: {install_hint(extra)}"


def require_ray(subject: str) -> None:
    """Raise KittiwakeError if Ray is not installed.

    Call this before other modules are missed, because the advice to install the extra may not be enough for Ray.
    """
    if find_spec("ray") is None:
        raise KittiwakeError(missing_extra(subject, "broker", "ray"))

"""Kittiwake: content-based publish/subscribe for sensor data.

async with connect("kittiwake://127.0.0.1:7400", client_id="lab") as client: ...       see cluster.client
parse("no2 > 40").matches({"no2": 45.0})                                               see cluster.language

The exported names are imported lazily, so a program that only parses filters does not load the client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from cluster.client import Client, Notification, Subscription, connect, connect_sync
    from cluster.errors import (
        ConnectionLostError,
        FilterError,
        KittiwakeError,
        OverloadedError,
        PolicyError,
        RefusedError,
        RejectedError,
    )
    from cluster.language.builder import F
    from cluster.language.filter import Filter, parse
    from cluster.language.queue_policy import latest_per_key

__all__ = [
    "Client",
    "ConnectionLostError",
    "F",
    "Filter",
    "FilterError",
    "KittiwakeError",
    "Notification",
    "OverloadedError",
    "PolicyError",
    "RefusedError",
    "RejectedError",
    "Subscription",
    "connect",
    "connect_sync",
    "latest_per_key",
    "parse",
]

_MODULES = {
    "client": ("Client", "Notification", "Subscription", "connect", "connect_sync"),
    "errors": tuple(name for name in __all__ if name.endswith("Error")),
    "language": ("F", "Filter", "parse"),
    "language.queue_policy": ("latest_per_key",),
}


def __getattr__(name: str) -> Any:
    from importlib import import_module

    for module, names in _MODULES.items():
        if name in names:
            value = globals()[name] = getattr(import_module(f"cluster.{module}"), name)
            return value
    if not name.startswith("_"):
        try:
            return import_module(f"cluster.{name}")  # lets `import cluster` expose cluster.client
        except ModuleNotFoundError as error:
            if error.name != f"cluster.{name}":
                raise
    raise AttributeError(f"module 'cluster' has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, *_MODULES})

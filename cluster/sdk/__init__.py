"""The Kittiwake SDK: publish readings, and subscribe to those that match a filter.

    from kittiwake import F, connect

    async with connect("kittiwake://127.0.0.1:7400", client_id="lab") as client:
        async for notification in await client.subscribe(F.no2 > 40):
            print(notification.attributes)

Programs without an event loop use `connect_sync`. This package, `cluster/sdk/`, is installed as `kittiwake`.
Its modules `testing`, `spark`, `output` and `readings` need extras, so `import kittiwake` does not load them.
"""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

try:
    from cluster.client import *
    from cluster.client.client import Leftover
    from cluster.client.streams import Initial
    from cluster.errors import (
        CodecError,
        ConfigError,
        ConnectionLostError,
        DecodeError,
        FilterError,
        KittiwakeError,
        OverloadedError,
        PolicyError,
        RefusedError,
        RejectedError,
        SessionError,
    )
    from cluster.helpers.duration import Duration
    from cluster.interest.cards import SourceCard
    from cluster.interest.directory import SourceChange
    from cluster.language.builder import Expression, F
    from cluster.language.explain import Explanation
    from cluster.language.filter import Filter, FilterLike, parse
    from cluster.language.fitting import Fit, Misfit
    from cluster.language.limits import FilterLimits
except ImportError as error:
    found = find_spec("cluster")
    places = [] if found is None else list(found.submodule_search_locations or [])
    if found is not None and not any(Path(place, "client").is_dir() for place in places):
        hiding = found.origin or ", ".join(places)
        why = f"{hiding} hides the package `cluster`, which kittiwake needs: give it another name"
        raise ImportError(why) from error
    raise

__all__ = [
    "Acknowledge",
    "BlockingClient",
    "BlockingDecodedStream",
    "BlockingSource",
    "BlockingStream",
    "BlockingSubscription",
    "BlockingSubscriptionGroup",
    "Client",
    "CodecError",
    "Columns",
    "ConfigError",
    "ConnectionEvent",
    "ConnectionLostError",
    "Connector",
    "DecodeError",
    "DecodedStream",
    "DefinedCondition",
    "Duration",
    "Explanation",
    "Expression",
    "F",
    "FilePath",
    "Filter",
    "FilterError",
    "FilterLike",
    "FilterLimits",
    "Fit",
    "Initial",
    "Interest",
    "KittiwakeError",
    "Leftover",
    "Limits",
    "Misfit",
    "Notification",
    "Notifications",
    "Origin",
    "OverloadedError",
    "Password",
    "Policy",
    "PolicyError",
    "Publishable",
    "RefusedError",
    "RejectedError",
    "SessionError",
    "Source",
    "SourceCard",
    "SourceChange",
    "Sources",
    "Stream",
    "Subscription",
    "SubscriptionGroup",
    "Table",
    "Value",
    "ValueLike",
    "connect",
    "connect_sync",
    "latest_per_key",
    "parse",
]

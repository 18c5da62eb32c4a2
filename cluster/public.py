"""The names that `kittiwake` exports."""

from cluster.client import *
from cluster.client.client import Leftover
from cluster.client.streams import Initial
from cluster.client.zones import in_zone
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
from cluster.language.filter import Filter, FilterLike, as_filter, parse
from cluster.language.fitting import Fit, Misfit
from cluster.language.limits import FilterLimits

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
    "as_filter",
    "connect",
    "connect_sync",
    "in_zone",
    "latest_per_key",
    "parse",
]

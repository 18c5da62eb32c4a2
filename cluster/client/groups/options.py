"""Validates the arguments of `subscribe(group=...)`."""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

from cluster.client.core.protocol import Durable
from cluster.client.filters import filter_text, has_names, has_past
from cluster.errors import ConfigError, FilterError, PolicyError
from cluster.helpers.duration import Duration, seconds_of
from cluster.language.filter import FilterLike, as_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.rules.parser import parse_key
from cluster.rules.subscription import read_lifetime, read_subscription
from cluster.wire.groups import KEY_CHARACTERS, NAME, PARTITIONS_MAX, Partition

PARTITIONS = 24
"""The default, which divides evenly among 1, 2, 3, 4, 6, 8, 12 and 24 members or workers."""
EXPIRES_S_MIN = 60
"""The expiry of a temporary group. A shorter one could delete a partition while it changes its owner."""
HANDLING_S = 300.0
"""The default `handling_time`."""


class GroupOptions(NamedTuple):
    name: str
    filter: str  # in its canonical spelling, so that members may spell it differently
    partition: Partition  # the first one
    session: Durable
    handling_s: float  # how long the application may neither read nor finish anything before it loses its partitions
    replaces: bool  # whether `filter` replaces a different one


def check_name(name: object) -> None:
    if not isinstance(name, str) or not NAME.fullmatch(name):
        raise ConfigError(f"group is {name!r}, it must be 1 to 48 ASCII letters, digits, dots, colons, hyphens and _")


def group_options(
    name: str,
    filter: FilterLike,
    policy: str,
    initial: str,
    wakes: bool,
    keywords: Mapping[str, Any],
    client_session: Durable | None,
) -> GroupOptions:
    """Return the options of a member. Raises ConfigError, FilterError or PolicyError."""
    check_name(name)
    given = {keyword: value for keyword, value in keywords.items() if value is not None}
    if policy not in ("block", "drop_oldest"):
        raise PolicyError(f"policy is {policy!r}, a group supports only block and drop_oldest")
    if initial != "none":
        raise ConfigError(f"a group cannot have initial={initial!r}: read retained messages in another subscription")
    partitions = _checked("partitions", given.pop("partitions", PARTITIONS), 1, PARTITIONS_MAX)
    durable = bool(given.pop("durable", client_session is not None))
    session = _session(given, client_session or Durable(), durable)
    partition = Partition(policy, 0, partitions, durable, _key(given.pop("per", None)), bool(wakes))
    handling_s = _seconds("handling_time", given.pop("handling_time", HANDLING_S), 1)
    replaces = bool(given.pop("replace", False))
    return GroupOptions(name, _filter(filter, given), partition, session, handling_s, replaces)


def _session(given: dict[str, Any], default: Durable, durable: bool) -> Durable:
    """Return the options of the partitions' sessions, and remove their keywords from `given`."""
    expires_s = (default.expires_s and max(default.expires_s, EXPIRES_S_MIN)) if durable else EXPIRES_S_MIN
    if "expires" in given:
        if not durable:
            raise ConfigError("expires is for durable groups; durable is False")
        expires_s = _seconds("expires", given.pop("expires"), EXPIRES_S_MIN)
    max_deliver = _checked("max_deliver", given.pop("max_deliver")) if "max_deliver" in given else default.max_deliver
    return Durable(expires_s, max_deliver, bool(given.pop("manual_ack", default.manual)))


def _seconds(name: str, duration: Duration, least: int) -> int:
    try:
        seconds = math.ceil(seconds_of(duration, name))
    except (TypeError, ValueError, OverflowError) as error:
        raise ConfigError(f"{name} is not a finite duration: {error}") from error
    return _checked(f"{name} in seconds", seconds, least)


def _checked(name: str, value: object, least: int = 1, most: int = 2**31 - 1) -> int:
    if type(value) is not int or not least <= value <= most:
        raise ConfigError(f"{name} is {value!r}, it must be an integer from {least} to {most:,}")
    return value


def _key(per: object) -> str:
    if per is None:
        return ""
    key = parse_key(", ".join(map(str, per)) if isinstance(per, list | tuple) else str(per))
    if key is None or len(str(key)) > KEY_CHARACTERS:
        raise FilterError(f"per is {per!r:.80}, a group takes attributes, cell(lat, lon, metres) and publisher()")
    return str(key)


def _filter(filter: FilterLike, others: Mapping[str, Any]) -> str:
    text = filter_text(filter)
    advice = "for a rule, define a condition and subscribe the group to its results"
    conflicts = {
        "a replay ('since', 'warm' or 'before'): its queue starts when it is created; read the past in a subscription "
        "without a group": has_past(text) or not others.keys().isdisjoint(("since", "warm", "before", "partial")),
        f"the keyword {', '.join(others)}; {advice}": bool(others),
        "$names, because each client has its own context": has_names(text),
        f"a rule; {advice}": read_subscription(text, WIDEST_LIMITS)[1] is not None,
        "a lifetime": read_lifetime(text)[0] is not None,
    }
    for feature, is_used in conflicts.items():
        if is_used:
            raise FilterError(f"a group cannot have {feature}")
    return as_filter(text, WIDEST_LIMITS).text

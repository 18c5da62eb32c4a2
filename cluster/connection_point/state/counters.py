"""The connection point's counters, which `ConnectionPoint.gauges` reports."""

from collections import Counter
from collections.abc import Mapping
from typing import Any, get_args

from cluster.connection_point.queue.outbox import REASONS
from cluster.messages.sessions import Deletion
from cluster.rules import skips

type Counters = dict[str, int]

DROPPED_FOR = {reason: f"dropped_{reason.removeprefix('drop_')}" for reason in REASONS}
"""The counter name for each reason to drop a notification. The counter `dropped` is their sum."""
DELETED_FOR = {cause: f"unread_{cause}" for cause in get_args(Deletion)}
"""The counter name for each cause that deletes unread notifications."""
SKIPPED_FOR = {reason: f"rule_skipped_{reason}" for reason in skips.REASONS}
"""The counter name for each reason why a rule skips a reading. The counter `rule_skipped` is their sum."""
LOGINS_FOR = {
    outcome: f"logins_{outcome}" for outcome in ("accepted", "wrong", "expired", "client_id", "too_many", "unavailable")
}
"""The counter name for each outcome of a login."""


def new_counters() -> Counters:
    return dict.fromkeys(
        (
            *("accepted", "acknowledged", "rejected", "notifications", "duplicates", "connections", "sessions"),
            *("refused", "sent_again", "valid_given", "slow_disconnected", "dropped", *DROPPED_FOR.values()),
            *("dropped_quota", "redelivered", "dead_letters", "dead_letters_resent", *LOGINS_FOR.values()),
            *("refused_publish", "refused_receive", "refused_subscriptions", "refused_valid"),
            *("throttled_publish_us", "throttled_filters_us"),
            *("past_read", "past_fallbacks", "past_gaps"),
            *DELETED_FOR.values(),
            "folded_divided",
            *("clients_moved", "clients_disconnected_to_move", "wills_outdated", "wills_matched", "wills_unprotected"),
            "mqtt_messages",
            *("folded", "told", "told_late", "fold_restarts", "rule_skipped", *SKIPPED_FOR.values()),
        ),
        0,
    )


def count_drops(counters: Counters, counts: Mapping[str, int]) -> None:
    """Add the numbers of dropped notifications, given by reason, to the counters."""
    for reason, count in counts.items():
        counters["dropped"] += count
        counters[DROPPED_FOR[reason]] += count


def decrement(counts: Counter[Any], key: object) -> None:
    """Decrement a count and delete it at zero. `Counter.__isub__` would scan all keys."""
    if counts[key] > 1:
        counts[key] -= 1
    else:
        counts.pop(key, None)

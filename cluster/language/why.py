"""Determine, for `kittiwake why`, what happened to a publication on its way to a subscription.

    rejected              the matchers rejected the publication, so nobody received it
    consumed              delivered, and reported as consumed by the client
    delivered             written to the client's socket
    waiting_for_credit    queued until the client consumes earlier notifications
    queued                queued because the client is disconnected or not reading, or about to be written
    folded                processed by the subscription's rule, which has not emitted it
    skipped               not used by the subscription's rule, for example because the reading's time is invalid
    dropped               removed from the client's queue by a policy
    not_matching          the filter does not match
    not_permitted         the filter matches, but the subscriber's user may not receive it
    not_published         the publisher has not sent this sequence number
    under_way             accepted but not yet acknowledged
    before_subscription   accepted before the client set the subscription, its current filter or its context
    not_seen              no record: too old, or the publisher or the session has gone
    unknown_client        no client is logged in with this id
    unknown_subscription  the client has no such subscription

The verdict is based on each connection point's recent history: 8 MiB each of sent and dropped notifications, the last
4,096 Publish frames, and the last 4,096 rejected publications. A publication is identified by its publisher and
sequence number, and a restarted publisher means its latest instance. Clock skew between connection points can make
`before_subscription` wrong by the same amount.
"""

import base64
import re
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, cast

from cluster.errors import FilterError
from cluster.language import Explanation, explain, parse, tree_of_normal
from cluster.language.encoding import decode_normal
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NOTHING
from cluster.language.replay_clauses import split_past
from cluster.language.text import filter_and_rule
from cluster.messages.documents import (
    DeliveryStatus,
    NotificationFacts,
    SubscriberFacts,
    SubscriptionFacts,
    WhyAnswer,
    WhyFacts,
)

_THEN = re.compile(r"\s*\bthen\s*$", re.IGNORECASE)

Progress = Literal[
    "consumed", "sent", "skipped", "folded", "dropped", "disconnected", "not_reading", "queued", "waiting_for_credit"
]


class DeliveryOutcome(NamedTuple):
    """A delivery status code and its human-readable explanation."""

    code: str
    detail: str

    def shown(self) -> DeliveryStatus:
        return {"code": self.code, "detail": self.detail}


def judged(facts: WhyFacts, attributes: Mapping[str, Any], sequence: int | None) -> WhyAnswer:
    """Build the result of `Admin.why` from the connection points' replies. `sequence` is None without a publisher."""
    document: WhyAnswer = {"matches": None, "filter": None, "explanation": None, "permission": None, "delivery": None}
    document.update(cast(WhyAnswer, facts))
    missing = absent(facts)
    if missing is not None:
        return document | {"delivery": missing.shown()}
    subscription = facts["subscriber"]["subscription"]
    assert subscription is not None, "`absent` has checked it"
    form = decode_normal(base64.b64decode(subscription["normal_form"]))
    matches = form != NOTHING
    tree = tree_of_normal(form) if matches else None
    if tree is not None:
        explanation = explain(tree, attributes)
        matches = explanation.value is True
        text, explanation = _as_written(subscription, attributes, explanation)
        document |= {"filter": subscription.get("written", text), "explanation": explanation.to_json()}
    permission = subscription.get("permission")
    permitted = permission is None or (permission != "none" and parse(permission).matches(attributes))
    if permission is not None:
        document["permission"] = {"receives": permission, "holds": permitted}
    document["matches"] = matches and permitted
    if sequence is not None:
        document["delivery"] = verdict(facts, matches, sequence, permitted=permitted).shown()
    return document


def _as_written(
    subscription: SubscriptionFacts, attributes: Mapping[str, Any], in_force: Explanation
) -> tuple[str, Explanation]:
    """Return a filter without its rule and its explanation, as the client wrote it instead of in normal form.

    The explanation `in_force` remains for a filter with a context, whose values it has, and if the two disagree.
    """
    try:
        text, _ = split_past(subscription.get("filter", in_force.text))
        tree, rule_position = filter_and_rule(text, WIDEST_LIMITS)
    except FilterError:  # it is written as JSON
        return in_force.text, in_force
    text = text if rule_position is None else _THEN.sub("", text[:rule_position])
    if "context" in subscription:
        return text, in_force
    written = explain(tree, attributes)
    return text, written if (written.value is True) == (in_force.value is True) else in_force


def absent(facts: WhyFacts) -> DeliveryOutcome | None:
    """Return the verdict for an unknown client or subscription, or None if both exist."""
    subscriber = facts.get("subscriber")
    if subscriber is None:
        return DeliveryOutcome("unknown_client", "no such client is logged in")
    if subscriber["subscription"] is None:
        count = subscriber["subscriptions"]
        return DeliveryOutcome(
            "unknown_subscription", f"{subscriber['client_id']!r} has no such subscription among its {count}"
        )
    return None


def verdict(facts: WhyFacts, matches: bool, sequence: int, *, permitted: bool = True) -> DeliveryOutcome:
    """Return the delivery status of the publication that `facts` describes.

    Args:
        matches: Whether the subscription's current filter matches the publication.
        permitted: Whether the subscriber's user may currently receive it.
    """
    missing = absent(facts)
    if missing is not None:
        return missing
    publisher = facts.get("publisher", {})
    if "rejected" in publisher:
        return DeliveryOutcome("rejected", publisher["rejected"])
    subscriber = facts["subscriber"]
    subscription = subscriber["subscription"]
    assert subscription is not None, "`absent` has checked it"
    notification = subscriber["notification"]
    # A record of the notification outranks `matches` and `permitted`, which describe the present and not the time of
    # the publication.
    if notification is not None and subscription["number"] in notification["numbers"]:
        found = _on_its_way(subscriber, subscription, notification)
        if not matches or not permitted:
            return DeliveryOutcome(
                found.code, f"{found.detail}; the filter has changed since, or the given attributes differ"
            )
        return found
    if not matches:
        return DeliveryOutcome("not_matching", "the filter does not hold for it")
    if not permitted:
        return DeliveryOutcome("not_permitted", f"the subscriber's user receives only {subscription['permission']}")
    # The subscription should match, but has no record of this publication. The remaining checks look for a reason, and
    # `not_seen` is left if none can be shown.
    taken_us = notification["taken_us"] if notification is not None else publisher.get("taken_us")
    asked_us = subscription["asked_us"]
    if taken_us is not None and asked_us is not None and taken_us < asked_us:
        seconds = (asked_us - taken_us) / 1e6
        return DeliveryOutcome(
            "before_subscription", f"accepted {seconds:.3f} s before the client asked for it, or for its present filter"
        )
    if taken_us is not None and taken_us < subscription.get("context_us", 0):
        seconds = (subscription["context_us"] - taken_us) / 1e6
        return DeliveryOutcome(
            "before_subscription", f"accepted {seconds:.3f} s before the client set its present context"
        )
    if notification is not None:
        return DeliveryOutcome(
            "not_seen",
            "the client got it for other subscriptions only; this one was not in force yet, or the attributes are not "
            "what it had",
        )
    published = publisher.get("published")
    if "acknowledged" in publisher and (published is None or sequence > published):
        return DeliveryOutcome(
            "not_published", f"the publisher's last sequence is {0 if published is None else published}"
        )
    if "acknowledged" in publisher and sequence > publisher["acknowledged"]:
        return DeliveryOutcome("under_way", f"acknowledged up to {publisher['acknowledged']} so far")
    if not subscription["confirmed"]:
        return DeliveryOutcome("before_subscription", "the subscription is not in force yet")
    return DeliveryOutcome(
        "not_seen", "too old to be on record, or its publisher or the session has restarted or moved since"
    )


def progress_of(subscriber: SubscriberFacts, notification: NotificationFacts) -> Progress:
    """Return what became of a notification that is on record, or what it waits for."""
    match notification["state"]:
        case "folded":
            return "skipped" if "skipped" in notification else "folded"
        case "waiting":
            if not subscriber["connected"]:
                return "disconnected"
            if not subscriber["reads"]:
                return "not_reading"
            return "queued" if subscriber["credit"] else "waiting_for_credit"
        case "consumed" | "sent" | "dropped" as state:
            return state


def _on_its_way(
    subscriber: SubscriberFacts, subscription: SubscriptionFacts, notification: NotificationFacts
) -> DeliveryOutcome:
    waiting = f"{subscriber['queued']} wait for the client"
    match progress_of(subscriber, notification):
        case "consumed":
            return DeliveryOutcome("consumed", "the client has reported it as consumed")
        case "sent":
            waits = subscriber["sent"] - subscriber["consumed"]
            return DeliveryOutcome("delivered", f"written to the client's socket; {waits} are not reported as consumed")
        case "skipped":
            rule, reason = subscription["rule"], notification["skipped"]
            return DeliveryOutcome("skipped", f"skipped by the rule {rule!r} ({reason}): {notification['detail']}")
        case "folded":
            return DeliveryOutcome("folded", f"taken by the rule {subscription['rule']!r}: {notification['detail']}")
        case "dropped":
            return DeliveryOutcome("dropped", f"removed from the client's queue: {notification['reason']}")
        case "disconnected":
            return DeliveryOutcome("queued", f"{waiting}, which is not connected")
        case "not_reading":
            return DeliveryOutcome("queued", f"{waiting}, which does not read its socket")
        case "queued":
            return DeliveryOutcome("queued", waiting)
        case "waiting_for_credit":
            return DeliveryOutcome("waiting_for_credit", f"{waiting}, which has yet to consume what it was sent")

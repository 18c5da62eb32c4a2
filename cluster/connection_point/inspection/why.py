"""Collects this connection point's facts about a subscription and a publication, for `kittiwake why`.

The answer is a JSON document with up to two parts:

    subscriber    if the session is here: its state, its subscription, and its notification of the publication
    publisher     if the publisher is or recently was connected here: the progress of its publications

`cluster/language/why.py` interprets the facts in the operator's process. It also evaluates the filter there, because
the publication's attributes are not known here and evaluation would take processor time from the clients.
"""

import base64
from collections.abc import Callable, Iterable
from itertools import chain
from typing import TYPE_CHECKING

import msgspec

from cluster.connection_point.journal import ASIDE
from cluster.connection_point.queue.recent import Recent, columns_of, look
from cluster.connection_point.state.filter_texts import filter_texts
from cluster.language.context import names_in
from cluster.messages import Explain, Explained, subscription_id
from cluster.messages.documents import NotificationFacts, PublisherFacts, SubscriberFacts, SubscriptionFacts, WhyFacts
from cluster.rules.skips import Skip
from cluster.wire.columns import UINT32, unpack
from cluster.wire.results import publisher_of

if TYPE_CHECKING:
    from cluster.connection_point.durable.session import DurableSession
    from cluster.connection_point.state.records import Session
    from cluster.connection_point.state.table import ClientTable


def explained(
    request: Explain,
    recent: Recent,
    subscriber: Session | None,
    table: ClientTable,
    publisher: Session | None,
    is_pending: Callable[[int], bool],
    own_form: Callable[[Session, int], bytes],
    now_us: int = 0,
) -> Explained:
    """Return the facts that show why a subscriber did or did not receive a publication (`kittiwake why`).

    Args:
        is_pending: Returns whether the subscription change with this number is unconfirmed.
        own_form: Returns the normal form of a subscription's filter without its user's permission.
        now_us: The wall-clock time in microseconds since 1970.
    """
    document: WhyFacts = {}
    if subscriber is not None:
        document["subscriber"] = _subscriber(request, recent, subscriber, table, is_pending, own_form, now_us)
    if request.publisher:
        facts = _publisher(request, recent, publisher)
        if facts:
            document["publisher"] = facts
    return Explained(request.question, msgspec.json.encode(document))


def part_for(request: Explain, asked: Session, sessions: Iterable[Session], now_us: int) -> Session:
    """Return the part of a divided condition that has processed the publication here, or else the one that is asked."""
    name = publisher_of(asked.client_id)
    parts = (one for one in sessions if publisher_of(one.client_id) == name)
    return next((one for one in parts if _rule_facts(request, one, now_us)), asked)


def _subscriber(
    request: Explain,
    recent: Recent,
    session: Session,
    table: ClientTable,
    is_pending: Callable[[int], bool],
    own_form: Callable[[Session, int], bytes],
    now_us: int,
) -> SubscriberFacts:
    outbox, connection = session.outbox, table.connection_of(session)
    facts: SubscriberFacts = {
        "client_id": session.client_id,
        "client": session.key,
        "connected": connection is not None,
        "reads": connection is not None and connection.full_ms is None,
        "credit": session.queue.has_credit(),
        "queued": session.queue.queued,
        "sent": outbox.flight.sent,
        "consumed": outbox.flight.consumed,
        "held_runs": len(session.holds),
        "moved": session.has_successor,
        "subscriptions": len(session.subscriptions.held),
        "subscription": None,
        "notification": None,
    }
    number = request.number
    if number in session.subscriptions.held:
        change = session.subscriptions.held[number]
        asked, held = session.subscriptions.asked.get(number), session.subscription_texts.get(number)
        policy = None if held is None else session.shown_policy(held.policy)
        wakes = held is None or held.policy.wakes
        subscription: SubscriptionFacts = {
            "id": subscription_id(session.key, number),
            "number": number,
            "policy": policy,
            "wakes": wakes,
            "asked_us": None if asked is None else asked.asked_us,
            "change": change.change,
            "confirmed": not is_pending(change.change),
            "normal_form": base64.b64encode(own_form(session, number)).decode(),
            "permission": None if session.permission.unrestricted_receive else session.permission.receives,
            "dropped_lately": recent.drops(session.key, number),
        }
        if held is not None:
            subscription["filter"], written = filter_texts(session, number, table)
            if written is not None:
                subscription["written"] = written
        if number in session.rule_subscriptions and (query := session.rule_subscriptions[number].parsed) is not None:
            subscription["rule"] = query.text
        names = names_in(f"{session.spelling(number)} {subscription.get('rule', '')}")
        if names:
            subscription["context"] = {name: session.context.get(name) for name in names}
        if names and session.context_filters is not None:
            subscription["context_us"] = session.context_filters.changed_us
        facts["subscription"] = subscription
    if request.publisher:
        facts["notification"] = _notification(request, recent, session) or _rule_facts(request, session, now_us)
    return facts


def _rule_facts(request: Explain, session: Session, now_us: int) -> NotificationFacts | None:
    """Describe how the subscription's rule processed the publication; None if the rule has no record of it."""
    subscription = session.rule_subscriptions.get(request.number)
    found = None if subscription is None else subscription.explain(request.publisher, request.sequence, now_us)
    if found is None:
        return None
    taken_us, outcome = found
    facts: NotificationFacts = {"state": "folded", "taken_us": taken_us, "numbers": [request.number]}
    if isinstance(outcome, Skip):
        return facts | {"skipped": outcome.reason, "detail": outcome.detail}
    return facts | {"detail": outcome}


def _durable_notification(request: Explain, durable: DurableSession) -> NotificationFacts | None:
    for entry in chain(durable.queue.entries.newest_first(), reversed(durable.paused.entries.values())):
        if entry.sequence == request.sequence and entry.run[0] == request.publisher:
            facts: NotificationFacts = {
                "state": "sent" if entry.position in durable.progress.flight else "waiting",
                "taken_us": entry.run[2],
                "numbers": unpack(UINT32, entry.numbers),
            }
            if entry.position < ASIDE:  # a paused notification has no position
                facts["position"] = entry.position
            return facts
    return None


def _notification(request: Explain, recent: Recent, session: Session) -> NotificationFacts | None:
    """Return the notification's state (waiting, sent, consumed or dropped), or None if there is no trace of it."""
    if session.durable is not None:
        return _durable_notification(request, session.durable)
    for chunk in session.outbox.waiting():
        found = look(columns_of(chunk), request.publisher, request.sequence)
        if found is not None:
            _, taken_us, numbers = found
            return {"state": "waiting", "taken_us": taken_us, "numbers": numbers}
    kept = recent.find(session.key, request.publisher, request.sequence)
    if kept is None:
        return None
    if kept.reason:
        return {"state": "dropped", "reason": kept.reason, "taken_us": kept.taken_us, "numbers": kept.numbers}
    is_consumed = kept.place <= session.outbox.flight.consumed
    return {"state": "consumed" if is_consumed else "sent", "taken_us": kept.taken_us, "numbers": kept.numbers}


def _publisher(request: Explain, recent: Recent, session: Session | None) -> PublisherFacts:
    facts: PublisherFacts = {}
    name, sequence = request.publisher, request.sequence
    # Each part of a divided condition has its own sequence numbers, so one part's progress proves nothing.
    if session is not None and not any(one.is_part for one in session.rule_subscriptions.values()):
        facts["published"] = (
            None if session.publications.next_sequence is None else session.publications.next_sequence - 1
        )
        facts["acknowledged"] = session.publications.acknowledged
    if (taken_us := recent.taken_us(name, sequence)) is not None:
        facts["taken_us"] = taken_us
    if (rejected := recent.rejection(name, sequence)) is not None:
        facts["rejected"] = rejected
    return facts

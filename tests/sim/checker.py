"""Checks each session's notifications: which were required, which allowed and which forbidden.

The oracle is the filter language's evaluator. A publication is matched at some point between its first transmission and
its acknowledgement. In that interval a subscription may pass through several states (not yet opened, a filter, another
filter, closed). Each state is possible from the sending of its request until the next request's Done.

    required    the filter of every possible state matches, and the subscription was not closed before the end
    allowed     the filter of some possible state matches
    forbidden   no possible state matches

Only one state is possible if the publication was sent once, over the same connection and access point as the
subscription, because their order is then fixed.
"""

from functools import lru_cache
from itertools import zip_longest
from typing import Any

from cluster import Filter, parse
from tests.sim.client import LOSSY, NEVER, Client, Publication, Received, Session, State, require
from tests.sim.registers import Write, may_be_replaced

CLOCK_MS = 100
"""Maximum lag of a connection point's clock: two ticks."""


@lru_cache(maxsize=1024)
def _filter(text: str) -> Filter:
    return parse(text)


def is_true(text: str, publication: Publication) -> bool:
    """Return whether the filter `text` matches the publication. `all` matches every well-formed publication."""
    if publication.attributes is None:
        return False
    known = publication.truth.get(text)
    if known is None:
        known = text == "all" or _filter(text).matches(publication.attributes)
        publication.truth[text] = known
    return known


def _holds(state: State, publication: Publication) -> bool:
    return state.filter is not None and is_true(state.filter, publication)


def _permits(session: Session, begin: int, end: int) -> list[State]:
    """Return the client's receive permissions that may have applied between the stamps `begin` and `end`."""
    permits = session.client.permits
    return [
        permit
        for permit, following in zip_longest(permits, permits[1:])
        if permit.sent <= end and (following is None or following.done == NEVER or following.done >= begin)
    ]


def may_see(session: Session, publication: Publication, begin: int, end: int) -> bool:
    """Return whether the client was permitted to receive the publication at some point from `begin` to `end`.

    A durable session keeps its previous permission while its user is disabled.
    """
    permits = _permits(session, begin, end)
    return not permits or any(permit.filter is None or _holds(permit, publication) for permit in permits)


def always_may_see(session: Session, publication: Publication, begin: int, end: int) -> bool:
    """Return whether the client was permitted to receive the publication the whole time from `begin` to `end`."""
    return all(_holds(permit, publication) for permit in _permits(session, begin, end))


def possible_states(session: Session, number: int, publication: Publication, now: int) -> list[State]:
    """Return the states in which the subscription may have been when the publication was matched, as known now."""
    history = session.histories[number]
    if publication.session is session and not session.rebound:
        return [[state for state in history if state.sent < publication.sent][-1]]
    end = publication.acknowledged if publication.acknowledged != NEVER else now
    states = []
    for place, state in enumerate(history):
        replaced = history[place + 1].done if place + 1 < len(history) else NEVER
        if state.sent <= end and (replaced == NEVER or replaced >= publication.sent):
            states.append(state)
    return states


def allowed(session: Session, number: int, publication: Publication, now: int) -> bool:
    """Return whether subscription `number` may legally be notified of the publication."""
    end = publication.acknowledged if publication.acknowledged != NEVER else now
    return may_see(session, publication, publication.sent, end) and any(
        _holds(state, publication) for state in possible_states(session, number, publication, now)
    )


def required(session: Session, number: int, publication: Publication, now: int) -> bool:
    """Return whether subscription `number` must be notified of the publication, unless it was closed later."""
    if publication.acknowledged == NEVER:
        return False
    states = possible_states(session, number, publication, now)
    if not all(_holds(state, publication) for state in states):
        return False
    # A queued notification is discarded if the client loses permission to receive it.
    return always_may_see(session, publication, publication.sent, now)


def _closed_before(session: Session, number: int, stamp: int) -> bool:
    return any(state.filter is None and NEVER < state.sent < stamp for state in session.histories[number])


def required_numbers(session: Session, publication: Publication, now: int) -> list[int]:
    """Return the session's subscriptions that had to see the publication by now."""
    return [
        number
        for number in session.histories
        if required(session, number, publication, now) and not _closed_before(session, number, now)
    ]


def check_allowed(session: Session, now: int) -> None:
    """Check that every notification a session received was allowed. Missing notifications are not checked."""
    for received in session.received.values():
        for number in received.numbers:
            require(
                allowed(session, number, received.publication, now),
                f"{session.name()}: #{received.publication.number} {received.publication.attributes} came for {number}",
            )


def check_served(
    session: Session, publications: list[Publication], *, dated: bool, found: dict[str, list[Write]]
) -> None:
    """Check the still-valid publications that each new subscription received initially. Raises Violation.

    Args:
        dated: Also check expiry times, which are exact unless publications moved between connection points.
        found: The writes under each replacing key.
    """
    for number, served in session.served.items():
        name = f"{session.name()}: subscription {number}"
        opened = served.opened
        for one in served.got.values():
            label = f"#{one.number} {one.attributes}"
            require(one.valid_for_ms > 0, f"{name} was given {label}, which is not valid for any time")
            require(_holds(opened, one), f"{name} was given {label}, its filter was {opened.filter}")
            end = served.over if served.over != NEVER else one.acknowledged + 1_000_000_000
            require(may_see(session, one, opened.sent, end), f"{name} was given {label}, which it may not see")
            withdrawn = one.withdrawn != NEVER and one.withdrawn < opened.sent
            require(not withdrawn, f"{name} was given {label}, which was unpublished")
            over = one.acknowledged != NEVER and one.transmissions == 1
            over = over and one.acknowledged_ms + one.valid_for_ms + CLOCK_MS < served.sent_ms
            require(not (dated and over), f"{name} was given {label}, valid for {one.valid_for_ms} ms, too late")
        if served.over == NEVER:
            closed = any(state.filter is None and state.sent > opened.sent for state in session.histories[number])
            ended = session.ended != NEVER
            require(ended or closed or opened.done == NEVER, f"{name} was never given all that is valid")
            continue
        for one in publications:
            certain = (
                one.valid_for_ms > 0
                and NEVER < one.acknowledged < opened.sent
                and (one.withdrawal == NEVER or one.withdrawal > served.over)
                and one.sent_ms + one.valid_for_ms - CLOCK_MS > served.over_ms
                and _holds(opened, one)
                and not (one.key and may_be_replaced(one, found, served.over))
                and always_may_see(session, one, opened.sent, served.over)
            )
            live = session.received.get(one.number)
            got = one.number in served.got or (live is not None and number in live.numbers)
            require(
                got or not certain,
                f"{name} was not given #{one.number} {one.attributes}, valid for {one.valid_for_ms} ms",
            )


def check_no_gap(session: Session, publications: list[Publication]) -> None:
    """Check that after its first notification from a publisher, a subscription misses none of its later matches.

    Applies to runs without view changes or recoveries, and to subscriptions without filter updates or drops.
    """
    begun: set[tuple[int, Client]] = set()
    for publication in publications:
        got = session.received.get(publication.number)
        for number, history in session.histories.items():
            key = number, publication.publisher
            if got is not None and number in got.numbers:
                begun.add(key)
            elif key in begun and len(history) == 2 and publication.transmissions == 1:
                later = (one.publication for one in session.received.values() if number in one.numbers)
                gap = any(one.publisher is key[1] and one.sequence > publication.sequence for one in later)
                require(
                    not gap or session.dropped > 0 or not _holds(history[-1], publication),
                    f"{session.name()}: subscription {number} has a gap at #{publication.number}",
                )


def _given(session: Session, number: int, publication: Publication) -> bool:
    served = session.served.get(number)
    return served is not None and publication.number in served.got


def check_session(session: Session, publications: list[Publication], now: int) -> None:
    """Check a session for forbidden notifications, missing notifications and wrong drop counts. Raises Violation."""
    name = session.name()
    last: dict[Client, tuple[int, int]] = {}  # publisher -> sequence and stamp of the last notification
    for received in session.received.values():
        publication = received.publication
        last[publication.publisher] = publication.sequence, received.stamp
        for number in received.numbers:
            require(
                allowed(session, number, publication, now),
                f"{name}: #{publication.number} {publication.attributes} came for {number}, whose filter was "
                f"{[state.filter for state in possible_states(session, number, publication, now)]}",
            )
    missing_required = missing_allowed = 0
    lost: list[tuple[int, Publication]] = []
    by_number: dict[int, list[int]] = {number: [0, 0] for number in session.histories}
    for publication in publications:
        got = session.received.get(publication.number)
        if got is not None:
            for number in required_numbers(session, publication, got.stamp):
                require(
                    number in got.numbers or _given(session, number, publication),
                    f"{name}: #{publication.number} came for {got.numbers}, {number} was missing",
                )
            continue
        if publication.sent == NEVER:
            continue
        # In a closed session, a publication is required only if a later one from the same publisher arrived.
        horizon = now
        if session.ended != NEVER:
            later, horizon = last.get(publication.publisher, (0, 0))
            if later < publication.sequence:
                horizon = 0
        certain = required_numbers(session, publication, horizon) if horizon else []
        certain = [number for number in certain if not _given(session, number, publication)]
        for number in certain:
            require(
                session.policy(number).startswith(LOSSY),
                f"{name}: #{publication.number} {publication.attributes} never came for {number}",
            )
            by_number[number][0] += 1
            lost.append((number, publication))
        missing_required += bool(certain)
        hoped = [number for number in session.histories if allowed(session, number, publication, now)]
        for number in hoped:
            by_number[number][1] += 1
        missing_allowed += bool(hoped)
    require(
        session.dropped <= missing_allowed,
        f"{name}: {session.dropped} dropped, no more than {missing_allowed} are missing",
    )
    if session.ended != NEVER:
        return
    require(
        missing_required <= session.dropped, f"{name}: {missing_required} are missing, {session.dropped} were dropped"
    )
    for number, (least, most) in by_number.items():
        told = sum(count for (one, _), count in session.drops.items() if one == number)
        require(least <= told <= most, f"{name}: {told} of {number} dropped, {least} to {most} are missing")
    check_latest(session, lost)


def check_latest(session: Session, lost: list[tuple[int, Publication]]) -> None:
    """Check that each notification dropped by `latest_per_key` was superseded by a newer one with the same key.

    `lost` holds (subscription number, publication) for each required notification that never arrived. The newer one
    must arrive after the lost one was sent, with a higher sequence number if the publisher is the same; it may be a
    duplicate from an earlier session. Subscriptions whose queue overflowed are skipped.
    """
    if len(session.client.permits) > 1:
        return  # a permission change may have blocked the newer notification
    by_value: dict[tuple[int, Any], list[Received]] = {}
    for received in (*session.received.values(), *session.again):
        for number in received.numbers:
            attribute = _attribute(session.policies[number])
            if attribute is not None:
                by_value.setdefault((number, _value(received.publication, attribute)), []).append(received)
    for number, publication in lost:
        attribute = _attribute(session.policies[number])
        if attribute is None or (number, "drop_oldest") in session.drops or (number, "drop_newest") in session.drops:
            continue
        value = _value(publication, attribute)
        require(
            any(
                newer.stamp > publication.sent
                and (
                    newer.publication.publisher is not publication.publisher
                    or newer.publication.sequence > publication.sequence
                )
                for newer in by_value.get((number, value), ())
            ),
            f"{session.name()}: #{publication.number} was lost for {number}, nothing newer with {attribute} = {value}",
        )


def _attribute(policy: str) -> str | None:
    return policy.removeprefix("latest_per_key(").removesuffix(")") if policy.startswith("latest_per_key") else None


def _value(publication: Publication, attribute: str) -> Any:
    """Return the publication's value of the attribute, () if it has none; equal values are one key."""
    assert publication.attributes is not None, "it matched"
    return publication.attributes.get(attribute, ())


def check_acknowledged(publication: Publication, sessions: list[Session], handed: set[tuple[int, int, int]]) -> None:
    """Check that a newly acknowledged publication has reached the connection point of every required subscriber.

    `handed` holds (connection point, session, publication) for every Deliver message received so far.
    """
    for session in sessions:
        if session.ended == NEVER and required_numbers(session, publication, publication.acknowledged):
            require(
                (session.connection_point, session.number, publication.number) in handed,
                f"#{publication.number} is acknowledged, {session.name()} has not been handed it",
            )

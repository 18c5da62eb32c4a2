"""Deliberate bugs of an uplink. Each is a context manager, listed with the failure that it must cause."""

import contextlib
from unittest.mock import patch

import msgspec

from cluster.language import normal_matches
from cluster.uplink.dating import Dating
from cluster.uplink.forms import Route
from cluster.uplink.machine import Uplink
from cluster.uplink.outbox import ROW_BYTES, Outbox
from cluster.uplink.privacy import rules
from cluster.uplink.reading import Leaves
from cluster.uplink.source import SubscribingSource
from cluster.uplink.store import Waiting, decode_entry


def wrapped(owner, name, wrapper):
    """Return a patch that passes the original method to `wrapper`, before the method's own arguments."""
    original = getattr(owner, name)
    return patch.object(owner, name, lambda *arguments, **named: wrapper(original, *arguments, **named))


@contextlib.contextmanager
def together(*patches):
    with contextlib.ExitStack() as stack:
        for one in patches:
            stack.enter_context(one)
        yield


def unnumber(uplink):
    """Put the numbered readings back at the front of the waiting ones."""
    outbox = uplink._outbox
    first = next((row.place for row in outbox.store.waiting(0, 1, 1)), outbox.state.last_place + 1)
    first -= len(outbox.numbered)
    if first < 1:  # with `backlog: beside`, they may have overtaken the first reading of all
        return
    fault, outbox.store.fault = outbox.store.fault, None
    with outbox.transaction():
        state, numbered = outbox.state, outbox.settle(outbox.state.last_sequence)
        outbox.store.append([Waiting(place, None, one.entry) for place, one in enumerate(numbered, first)])
        state.waiting += len(numbered)
        state.waiting_bytes += sum(len(one.entry) + ROW_BYTES for one in numbered)
        state.last_sequence = state.acknowledged = state.last_sequence - len(numbered)
    outbox.store.fault = fault


def instance_kept():
    return wrapped(Uplink, "__init__", lambda start, *given, **named: start(*given, **named | {"instance": 7}))


def numbered_again_at_start():
    def start(original, uplink, *given, **named):
        original(uplink, *given, **named)
        unnumber(uplink)

    return wrapped(Uplink, "__init__", start)


def numbers_in_memory():
    def start(original, uplink, store, *given, **named):
        original(uplink, store, *given, **named)
        if uplink._outbox.numbered:
            uplink._instance = uplink._outbox.state.instance
            unnumber(uplink)

    return wrapped(Uplink, "__init__", start)


def evaluated_again_after_a_cut():
    def disconnected(original, uplink, end):
        original(uplink, end)
        if end is uplink.destination and end.acknowledged == uplink._outbox.state.acknowledged:
            unnumber(uplink)

    return wrapped(Uplink, "disconnected", disconnected)


def deleted_when_sent():
    def send(original, uplink, prepared):
        original(uplink, prepared)
        uplink.destination.acknowledged = max(uplink.destination.acknowledged, uplink._sent)

    return wrapped(Uplink, "_send", send)


def redelivery_not_recognised():
    def resume(original, source, welcome):
        original(source, welcome)
        source.mark = (source.mark[0], 0)

    return wrapped(SubscribingSource, "_resume", resume)


def reservation_not_inherited():
    def start(original, outbox, *given):
        original(outbox, *given)
        outbox.state.reserved = 0

    return wrapped(Outbox, "__init__", start)


def discarded_within_a_reservation():
    def pass_arrivals(original, uplink, prepared):
        original(uplink, prepared)
        state = uplink._outbox.state
        reserved, state.reserved = state.reserved, 0
        original(uplink, prepared)
        state.reserved = reserved

    return wrapped(Uplink, "_pass_arrivals", pass_arrivals)


def interest_on_raw_values():
    def form(original, uplink, entry, **named):
        uplink.raw = decode_entry(entry).reading
        return original(uplink, entry, **named)

    def is_wanted(uplink, _):
        return normal_matches(uplink._interest.wanted or (), uplink.raw.attributes)

    return together(wrapped(Uplink, "_form", form), patch.object(Uplink, "_is_wanted", is_wanted))


def hold_time_ignored():
    def outgoing(original, *given):
        form = original(*given)
        return msgspec.structs.replace(form, not_before_us=0) if isinstance(form, Leaves) else form

    return wrapped(Route, "outgoing", outgoing)


def new_rule_skips_what_waits():
    def set_privacy(original, uplink, privacy):
        uplink.former = getattr(uplink, "former", (uplink._outbox.running_us, uplink._privacy))
        original(uplink, privacy)

    def form(original, uplink, entry, **named):
        until_us, privacy = getattr(uplink, "former", (-1, None))
        with patch.object(
            uplink, "_privacy", privacy if decode_entry(entry).queued_us <= until_us else uplink._privacy
        ):
            return original(uplink, entry, **named)

    return together(wrapped(Uplink, "set_privacy", set_privacy), wrapped(Uplink, "_form", form))


MUTANTS = {
    "numbers-in-memory": (numbers_in_memory, "lost"),
    "evaluated-again-after-a-cut": (evaluated_again_after_a_cut, "lost"),
    "deleted-when-sent": (deleted_when_sent, "lost"),
    "numbered-again-under-a-new-instance": (numbered_again_at_start, "duplicated"),
    "instance-kept-after-a-restore": (instance_kept, "lost"),
    "redelivery-not-recognised": (redelivery_not_recognised, "duplicated"),
    "reservation-not-inherited": (reservation_not_inherited, "duplicated"),
    "discarded-within-a-reservation": (discarded_within_a_reservation, "duplicated"),
    "acknowledged-before-saved": (lambda: patch.object(Outbox, "is_mark_saved", True), "lost"),
    "interest-on-raw-values": (interest_on_raw_values, "lost"),
    "hold-time-ignored": (hold_time_ignored, "before its interval"),
    "new-rule-skips-what-waits": (new_rule_skips_what_waits, "a private reading"),
    "raw-payload-leaks": (lambda: patch.object(rules, "checked_content", lambda content, *_: content), "a name"),
    "own-clock-trusted": (lambda: wrapped(Dating, "learn", lambda learn, dating, *_: learn(dating, None, 0)), "time"),
}

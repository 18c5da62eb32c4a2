"""Runs any simulator on the deadlines that the state machines report (`cluster/helpers/deadlines.py`).

sleeping()   withholds each Tick before the deadline, as the timer of a real process does
checking()   delivers these Ticks, and records those that have an effect, because they show an omitted deadline
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from unittest.mock import patch
from weakref import WeakKeyDictionary

from cluster.coordinator.machine import Coordinator
from cluster.membership.member import SliceMember
from cluster.messages import CONNECTION_POINT, Heartbeat, RoundEnded, Send, Tick


@dataclass
class Findings:
    early_ticks: int = 0
    effects: list[str] = field(default_factory=list)


@dataclass
class _Process:
    ticked_ms: int | None = None
    early: Tick | None = None  # the latest Tick, if it came before the deadline
    is_round_open: bool = False  # whether the work of an event may not have been flushed


@contextmanager
def _driving(drive) -> Iterator[Findings]:
    findings, processes = Findings(), WeakKeyDictionary()

    def driven(handle):
        def handle_driven(machine, event):
            if machine not in processes:
                processes[machine] = _Process()
            return drive(findings, processes[machine], machine, event, lambda one: handle(machine, one))

        return handle_driven

    with ExitStack() as stack:
        for kind in (SliceMember, Coordinator):
            stack.enter_context(patch.object(kind, "handle", driven(kind.handle)))
        yield findings


def _is_early(machine, event) -> bool:
    return type(event) is Tick and not event.stalled_ms and event.now_ms < machine.deadline_ms()


def _sleep(findings, process, machine, event, handle):
    def tick(one):
        slept_ms = 0 if process.early is None else process.early.now_ms - process.ticked_ms
        process.ticked_ms, process.early = one.now_ms, None
        return handle(one._replace(slept_ms=slept_ms))

    if process.ticked_ms is not None and _is_early(machine, event):
        findings.early_ticks += 1
        process.early = event
        return []
    if type(event) is Tick:
        return tick(event)
    needs_clock = isinstance(machine, Coordinator) or machine.peer.layer == CONNECTION_POINT
    if process.early is not None and needs_clock and type(event) is not RoundEnded:
        return [*tick(process.early), *handle(event)]
    return handle(event)


def _check(findings, process, machine, event, handle):
    if type(event) is not RoundEnded:
        process.early = event if not process.is_round_open and _is_early(machine, event) else None
        findings.early_ticks += process.early is not None
    instructions = handle(event)
    if isinstance(machine, SliceMember):
        process.is_round_open = type(event) is not RoundEnded or bool(instructions)
    # A process that does not sleep sends its heartbeats more often.
    effects = [one for one in instructions if not (type(one) is Send and type(one.message) is Heartbeat)]
    if effects and process.early is not None:
        name = getattr(machine, "peer", "the coordinator")
        findings.effects.append(f"{name}, at {process.early.now_ms} ms before its deadline: {effects[0]!r:.200}")
    if type(event) is RoundEnded:
        process.early = None
    return instructions


def sleeping():
    return _driving(_sleep)


def checking():
    return _driving(_check)

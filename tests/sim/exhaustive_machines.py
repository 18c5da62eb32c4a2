"""Memoises state machines for the exhaustive search, so that each transition is computed once.

Each distinct state, compared by content (`Frozen`), gets an integer id, and the result of each (state, event) pair is
cached. The search works on these ids. On a cache miss, a deep copy (`twin`) of the real state machine handles the
event.
"""

from array import array
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from copy import copy as shallow
from enum import Enum
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any

import msgspec
import numpy as np

from bench.common.scan import Scan
from cluster.coordinator.machine import Coordinator
from cluster.helpers.empty import NO_DEQUE, NO_DICT, NO_LIST, NO_SET
from cluster.matcher.subscription_table import SubscriptionTable
from cluster.membership.member import SliceMember
from cluster.messages import Broadcast, Event, Instruction, Message, Received, Send, SubscriptionChange
from cluster.view import View
from cluster.wire.codec import decode_message, encode_message

LIVE = 3000
"""Number of state machines kept in memory. Evicted ones are rebuilt by replaying their events."""

CONSTANT = frozenset({"targets", "sources", "_buffers"})
"""Attributes ignored when comparing states, because they are derived constants or are empty between events."""

IRRELEVANT = frozenset(
    {
        *("counters", "_config", "_limits", "_flow", "_timing", "_filters", "_settings", "form_bytes"),
        *(
            "recent",
            "traffic",
            "on_drop",
            "asked",
            "move_request",
            "asked_us",
            "answered",
            "outcomes",
            "busiest",
            "ledger",
            "settings",
            "metrics_address",
            "estimated_ns",  # these two matter only for far larger batches
            "_released_ns",
        ),
    }
)
"""Attributes ignored when comparing states, because they do not affect what clients or other roles observe: counters,
settings and diagnostics.
"""

SHARED_EMPTY = {type(one) for one in (NO_DEQUE, NO_DICT, NO_LIST, NO_SET)}
ATOMS = (type(None), bool, int, float, str, bytes, Enum, View, FunctionType, type, np.dtype)


class Groups(dict[int, dict[int, SubscriptionChange]]):
    """A sparse replacement for a table's list of key groups. Iteration includes the empty groups."""

    def __missing__(self, group: int) -> dict[int, SubscriptionChange]:
        self[group] = {}
        return self[group]

    def __iter__(self) -> Iterator[dict[int, SubscriptionChange]]:  # type: ignore[override]
        return iter([self[group] for group in sorted(self.keys())])


class SmallTable(SubscriptionTable):
    """A table that is cheap to copy."""

    def __init__(self) -> None:
        super().__init__()
        self._groups = Groups()  # type: ignore[assignment]


def _attributes(machine: object) -> Iterator[tuple[str, Any]]:
    """Yield the names and values of an object's attributes."""
    yield from getattr(machine, "__dict__", {}).items()
    for kind in type(machine).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            if name not in ("__dict__", "__weakref__") and hasattr(machine, name):
                yield name, getattr(machine, name)


def twin(thing: Any, known: dict[int, Any]) -> Any:
    """Return a deep copy that shares immutable objects and preserves aliasing."""
    if isinstance(thing, ATOMS) or type(thing) in SHARED_EMPTY:
        return thing
    kind = type(thing)
    if isinstance(thing, msgspec.Struct) and kind.__struct_config__.frozen:
        return thing
    if id(thing) in known:
        return known[id(thing)]
    if isinstance(thing, tuple):
        parts = [twin(part, known) for part in thing]
        return kind._make(parts) if hasattr(kind, "_make") else tuple(parts)
    if isinstance(thing, MethodType):
        return MethodType(thing.__func__, twin(thing.__self__, known))
    if isinstance(thing, partial):
        return partial(twin(thing.func, known), *twin(thing.args, known), **twin(thing.keywords, known))
    if isinstance(thing, BuiltinMethodType):
        return getattr(twin(thing.__self__, known), thing.__name__)
    if isinstance(thing, frozenset):
        return thing
    copy: Any
    if isinstance(thing, Groups):
        copy = known[id(thing)] = Groups()
        copy.update((group, dict(thing[group])) for group in list(thing.keys()) if thing[group])
        return copy
    if isinstance(thing, dict):
        copy = defaultdict(thing.default_factory) if isinstance(thing, defaultdict) else kind()
        known[id(thing)] = copy
        for key, value in thing.items():
            copy[twin(key, known)] = twin(value, known)
        return copy
    if isinstance(thing, list | deque):
        copy = known[id(thing)] = kind.__new__(kind)
        copy.extend(twin(part, known) for part in thing)
        if kind not in (list, deque):
            for name, value in _attributes(thing):
                setattr(copy, name, twin(value, known))
        return copy
    if isinstance(thing, set | bytearray):
        return kind(thing)
    if isinstance(thing, np.ndarray):
        return thing.copy()
    if isinstance(thing, array):
        return thing[:]
    if isinstance(thing, msgspec.Struct):
        copy = known[id(thing)] = shallow(thing)
        for name in kind.__struct_fields__:
            setattr(copy, name, twin(getattr(thing, name), known))
        return copy
    copy = known[id(thing)] = kind.__new__(kind)
    for name, value in _attributes(thing):
        object.__setattr__(copy, name, value if name in CONSTANT else twin(value, known))
    return copy


class Frozen:
    """Converts a state machine to a hashable value that is equal exactly for equal states."""

    def __init__(self, intern: Callable[[object], int]) -> None:
        self._intern = intern
        self._views: dict[int, tuple[View, int]] = {}

    def of(self, thing: Any, met: dict[int, int]) -> Any:
        """Return the hashable form of `thing`, distinguishing a shared object from two equal objects."""
        if isinstance(thing, View):
            view = self._views.get(id(thing))
            if view is None:
                number = self._intern(("view", thing.epoch, thing.owners, thing.members))
                view = self._views[id(thing)] = thing, number
            return "view", view[1]
        if isinstance(thing, Message):
            return "message", self._intern(encode_message(thing))
        if isinstance(thing, ATOMS):
            return thing
        if isinstance(thing, tuple):
            return tuple([self.of(part, met) for part in thing])
        if isinstance(thing, set | frozenset):
            return ("set", *sorted(thing))
        if isinstance(thing, bytearray | np.ndarray | array):
            return bytes(thing)
        if isinstance(thing, MethodType):
            return thing.__func__.__qualname__
        if isinstance(thing, partial):
            return self.of((thing.func, thing.args, thing.keywords), met)
        if type(thing) in SHARED_EMPTY:
            return ()
        if id(thing) in met:
            return "again", met[id(thing)]
        met[id(thing)] = len(met)
        if isinstance(thing, Scan):
            return ("index", *sorted(thing._subscriptions))
        if isinstance(thing, Groups):
            return tuple([(group, *thing[group].items()) for group in sorted(thing.keys()) if thing[group]])
        if isinstance(thing, dict):
            return tuple([(self.of(key, met), self.of(value, met)) for key, value in thing.items()])
        if isinstance(thing, list | deque):
            return tuple([self.of(part, met) for part in thing])
        if isinstance(thing, msgspec.Struct):
            fields = [self.of(getattr(thing, name), met) for name in type(thing).__struct_fields__]
            return (type(thing).__name__, *fields)
        parts = [
            (name, self.of(value, met))
            for name, value in _attributes(thing)
            if name not in IRRELEVANT and name not in CONSTANT
        ]
        return (type(thing).__name__, *parts)


Machine = SliceMember | Coordinator


class Pool:
    """Assigns ids to the states of all state machines, and caches their transitions.

    `things` holds the interned values, indexed by id.
    """

    def __init__(self) -> None:
        self.things: list[Any] = []
        self._numbers: dict[Any, int] = {}
        self._frozen = Frozen(self.intern)
        self._messages: dict[int, Message] = {}  # id of the encoded bytes -> canonical message
        self._message_numbers: dict[int, int] = {}  # id() of a canonical message -> its id
        self._local_numbers: dict[Any, int] = {}
        self._origins: list[tuple[Callable[[], Machine] | int, Event | None]] = []
        self._live: OrderedDict[int, Machine] = OrderedDict()
        self._steps: dict[tuple[int, Any], tuple[int, list[Instruction]]] = {}

    def intern(self, thing: Any) -> int:
        """Return the id of a hashable value; equal values share an id."""
        number = self._numbers.get(thing)
        if number is None:
            number = self._numbers[thing] = len(self.things)
            self.things.append(thing)
        return number

    def message_number(self, message: Message) -> int:
        """Return the id of a message returned by `step` or `canonical`."""
        return self._message_numbers[id(message)]

    def message(self, number: int) -> Message:
        """Return the message with this id."""
        return self._messages[number]

    def canonical(self, message: Message) -> Message:
        """Return the single shared object for all messages with this encoding, decoded from its bytes."""
        body = encode_message(message)
        number = self.intern(body)
        known = self._messages.get(number)
        if known is None:
            known = self._messages[number] = decode_message(body)
            assert known == message, f"{message} changes in its encoding"
            self._message_numbers[id(known)] = number
        return known

    @property
    def locals(self) -> int:
        """The number of distinct states reached by individual state machines."""
        return len(self._origins)

    def root(self, key: Any, make: Callable[[], Machine]) -> int:
        """Return the id of the initial state that `make()` creates. `key` identifies the constructor arguments."""
        place = ("root", key)
        number = self._local_numbers.get(place)
        if number is None:
            number = self._local_numbers[place] = self._add(make, None, make())
        return number

    def _add(self, origin: Callable[[], Machine] | int, event: Event | None, machine: Machine) -> int:
        number = len(self._origins)
        self._origins.append((origin, event))
        self._keep(number, machine)
        return number

    def _keep(self, number: int, machine: Machine) -> None:
        self._live[number] = machine
        if len(self._live) > LIVE:
            self._live.popitem(last=False)

    def machine(self, number: int) -> Machine:
        """Return the state machine for a state id. The caller must not modify it."""
        machine = self._live.get(number)
        if machine is not None:
            self._live.move_to_end(number)
            return machine
        origin, event = self._origins[number]
        if isinstance(origin, int):
            machine = twin(self.machine(origin), {})
            _take(machine, event)
        else:
            machine = origin()
        self._keep(number, machine)
        return machine

    def step(self, number: int, event: Event | None) -> tuple[int, list[Instruction]]:
        """Return the next state id and the instructions for an event. The event None starts the coordinator."""
        key: Any
        if isinstance(event, Received):
            key = number, event.peer, self._message_numbers[id(event.message)]
        else:
            key = number, type(event).__name__, event
        known = self._steps.get(key)
        if known is None:
            machine = twin(self.machine(number), {})
            instructions = [self._through_encoding(one) for one in _take(machine, event)]
            content = self._frozen.of(machine, {})
            after = self._local_numbers.get(content)
            if after is None:
                after = self._local_numbers[content] = self._add(number, event, machine)
            known = self._steps[key] = after, instructions
        return known

    def _through_encoding(self, instruction: Instruction) -> Instruction:
        if isinstance(instruction, Send | Broadcast):
            return instruction._replace(message=self.canonical(instruction.message))
        return instruction


def _take(machine: Machine, event: Event | None) -> list[Instruction]:
    if event is None:
        assert isinstance(machine, Coordinator), "a role starts by itself"
        return machine.start()
    return machine.handle(event)

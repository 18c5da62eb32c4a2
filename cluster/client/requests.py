"""The subscriptions that this client holds, and its requests that have no answer yet.

Every change of a subscription is a request: open, update, close; and so is the end of a publication's validity. A
request stays here until Done or Refused; where the connection ends first it is sent again on the next one, after the
subscriptions that were held have been restored under their numbers with the filter last confirmed. So a lost connection
never leaves a request undecided, and an update that was under way is decided by the broker again.

    number free -> opening -> held -> closing -> free          each arrow is an answer; opening -> free when refused

The hard cases. An application that gives up a subscribe half way has its subscription closed behind the
open, so that nothing stays behind at the broker. A restore that the broker refuses (its limits may have
changed) ends the subscription: it is told to the application and closed, for an update may be on its way behind it.
A new connection holds nothing at the broker, so the answer to a repeated close may be a refusal: that counts as closed.

The context is restored in the same way, before the subscriptions: the values last confirmed, then the pending changes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import Literal

from msgspec.structs import replace

from cluster.errors import CodecError, FilterError, KittiwakeError, PolicyError, RefusedError
from cluster.messages.ids import SUBSCRIPTION_BITS
from cluster.wire.codec import encode_frame
from cluster.wire.frames import (
    INITIAL_NONE,
    INITIAL_VALID,
    Define,
    Defined,
    DefinedCondition,
    Done,
    Judge,
    Judged,
    Refused,
    SetAside,
    SetContext,
    Subscribe,
    TellAgain,
    Unpublish,
    Unsubscribe,
)

NUMBER_COUNT = 1 << SUBSCRIPTION_BITS

RESTORES_UNDERWAY = 64
"""At most without an answer, while a former session serves the client as well: some 4 ms of the broker's time."""
NO_NUMBER = -1
"""Of a request that is about no subscription."""

ContextValue = bool | int | float | str
Kind = Literal[
    "open",
    "update",
    "close",
    "restore",
    "unpublish",
    "set aside",
    "judge",
    "tell again",
    "context",
    "restore context",
    "define",
]


class Request:
    """Something asked of the broker: a change of one subscription, the end of a publication's validity (instance,
    sequence; or key), or to keep what nobody reads (numbers, kept: as in the frame).

    values:  of a change of the context; None removes one.
    error:   set when the broker refused it.
    lost:    the client ended before it was answered.
    repeated: it was sent before, on this connection or an earlier one.
    define:  what is asked about conditions; conditions: the answer to it.
    judged:  the answer to a question about a subscription.
    settled: called with the request, by the shell and not by this machine, once it is answered or lost.
    """

    __slots__ = (
        *("error", "filter", "id", "instance", "judged", "kept", "key", "kind", "lost", "number", "numbers", "policy"),
        "repeated",
        *("conditions", "define", "sequence", "settled", "values"),
    )

    def __init__(
        self,
        id: int,
        kind: Kind,
        number: int,
        filter: str,
        policy: str,
        settled: Callable[[Request], None] | None,
    ) -> None:
        self.id = id
        self.kind = kind
        self.number = number
        self.filter = filter
        self.policy = policy
        self.settled = settled
        self.instance: int | None = None
        self.sequence = 0
        self.key = ""
        self.values: dict[str, ContextValue | None] = {}
        self.numbers = self.kept = b""
        self.define: Define | None = None
        self.conditions: list[DefinedCondition] = []
        self.judged: Judged | None = None
        self.error: KittiwakeError | None = None
        self.lost = self.repeated = False


class _Entry:
    __slots__ = ("closing", "filter", "policy", "valid")

    def __init__(self, policy: str, valid: bool) -> None:
        self.valid = valid
        """It is to be given what is valid, whenever it is opened."""
        self.filter: str | None = None
        """The filter that the broker has confirmed; None while opening."""
        self.policy = policy
        self.closing = False


class Requests:
    """The subscriber's control half of a client."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._pending: dict[int, Request] = {}
        """Requests without an answer, by id, which is also their order."""
        self._restoring: set[int] = set()
        """Ids of the restores among them."""
        self._to_restore: deque[int] = deque()
        """Numbers of those that follow when some of these are answered."""
        self.context: dict[str, ContextValue] = {}
        """The values of `$names`, as the broker has confirmed them; replaced, never changed in place."""
        self._next_id = 1
        self._next_number = 0
        self._connected = False
        self._waiting = False
        self._output: list[bytes] = []

    @property
    def restoring(self) -> bool:
        """Whether the new connection does not yet hold every subscription that the last one held."""
        return bool(self._restoring or self._to_restore)

    def closable(self, number: int) -> bool:
        """Say whether the number is in use and not closing."""
        entry = self._entries.get(number)
        return entry is not None and not entry.closing

    def filter_of(self, number: int) -> str:
        """Return the filter of a subscription, as the broker last confirmed it; "" for one that is not held."""
        entry = self._entries.get(number)
        return "" if entry is None else entry.filter or ""

    def knows(self, number: int) -> bool:
        """Say whether the broker may still use the number."""
        return number in self._entries

    @property
    def open_count(self) -> int:
        """How many subscription numbers the broker may still use."""
        return len(self._entries)

    @property
    def count(self) -> int:
        """Subscriptions that are open, or asked for, and are not being closed."""
        return sum(not entry.closing for entry in self._entries.values())

    def open(
        self,
        filter: str,
        policy: str,
        settled: Callable[[Request], None] | None = None,
        *,
        valid: bool = False,
    ) -> Request:
        """Ask for a subscription under a new number. valid: with what is valid then.

        Raises: RefusedError when all 2**20 numbers are taken.
        """
        if len(self._entries) >= NUMBER_COUNT:
            raise RefusedError("every subscription number is in use", code="too_many", limit=NUMBER_COUNT)
        # Numbers are used again as late as possible: what an application wrote down stays unambiguous.
        while self._next_number in self._entries:
            self._next_number = (self._next_number + 1) % NUMBER_COUNT
        number = self._next_number
        self._next_number = (number + 1) % NUMBER_COUNT
        self._entries[number] = _Entry(policy, valid)
        return self._request("open", number, filter, policy, settled)

    def update(self, number: int, filter: str, settled: Callable[[Request], None] | None = None) -> Request:
        """Ask for another filter of a subscription that is held."""
        return self._request("update", number, filter, self._entries[number].policy, settled)

    def close(self, number: int, settled: Callable[[Request], None] | None = None) -> Request:
        """Ask for the end of a subscription, held or opening."""
        entry = self._entries[number]
        assert not entry.closing, f"subscription {number} is closed twice"
        entry.closing = True
        return self._request("close", number, "", "", settled)

    def adopt(self, number: int, filter: str, policy: str) -> None:
        """Take over a subscription that the broker holds, as an earlier program has opened it."""
        entry = self._entries.setdefault(number, _Entry(policy, False))
        entry.filter = filter
        self._next_number = max(self._next_number, (number + 1) % NUMBER_COUNT)

    def unpublish(
        self, instance: int | None, sequence: int, settled: Callable[[Request], None] | None = None, key: str = ""
    ) -> Request:
        """Ask for the end of a publication's validity. instance: the publisher's at the time, None for any.

        key: if it is not empty, the publication with this replacing key is meant, whoever published it.
        """
        return self._request("unpublish", NO_NUMBER, "", "", settled, instance, sequence, key)

    def set_aside(self, numbers: bytes, kept: bytes, settled: Callable[[Request], None]) -> Request:
        """Tell the broker which subscriptions of a durable session nobody reads; not repeated after a reconnect."""
        request = Request(self._next_id, "set aside", NO_NUMBER, "", "", settled)
        request.numbers, request.kept = numbers, kept
        self._next_id += 1
        self._pending[request.id] = request
        self._send(request)
        return request

    def judge(self, number: int) -> Request:
        """Ask whether a subscription can match readings such as were published lately."""
        return self._request("judge", number, "", "", None)

    def define(self, frame: Define) -> Request:
        """Ask for a condition to be defined or removed, or for their list."""
        request = Request(self._next_id, "define", NO_NUMBER, "", "", None)
        request.define = replace(frame, request=request.id)
        self._next_id += 1
        self._pending[request.id] = request
        if self._connected and not self._waiting:
            self._send(request)
        return request

    def tell_again(self, number: int) -> Request:
        """Ask for what holds now by a subscription's rule."""
        return self._request("tell again", number, "", "", None)

    def set_context(
        self, values: Mapping[str, ContextValue | None], settled: Callable[[Request], None] | None = None
    ) -> Request:
        """Ask for other values of `$names`; None removes one."""
        return self._request("context", NO_NUMBER, "", "", settled, values=values)

    def connected(
        self, *, waiting: bool = False, held: Collection[int] = (), context: Mapping[str, ContextValue] | None = None
    ) -> None:
        """Begin a connection: restore what is held, repeat what is pending.

        held:    what the broker has kept of a durable session, and need not be restored.
        context: the values that the broker has; None if it knows no contexts.
        waiting: the client moves: only restore what is held, a little at a time, as the former session still serves
                 it; both are to hold the same. Everything else waits for `go_on`.
        """
        self._connected = True
        self._waiting = waiting
        repeat = list(self._pending.values())
        if context is not None and repr(context) != repr(self.context):  # `==` takes 1 for True
            self._restoring.add(self._request("restore context", NO_NUMBER, "", "", None, values=self.context).id)
        for number, entry in self._entries.items():
            if entry.filter is not None and not entry.closing and number not in held:
                self._to_restore.append(number)
        self._restore(RESTORES_UNDERWAY if waiting else len(self._to_restore))
        if not waiting:
            for request in repeat:
                self._send(request)

    def resumed(self) -> None:
        """Take note that the durable session is the same as before, so that no rule has lost its state."""
        for request in self._pending.values():
            request.repeated = False

    def _restore(self, most: int) -> None:
        """Ask for subscriptions to be restored, until so many requests are unanswered or none is left."""
        while self._to_restore and len(self._restoring) < most:
            number = self._to_restore.popleft()
            entry = self._entries[number]
            assert entry.filter is not None, f"subscription {number} was never held"
            self._restoring.add(self._request("restore", number, entry.filter, entry.policy, None).id)

    def go_on(self) -> None:
        """Send the requests that have waited for the end of a move."""
        if self._waiting:
            self._restore(len(self._restoring) + len(self._to_restore))
            self._waiting = False
            for request in self._pending.values():
                if request.id not in self._restoring:
                    self._send(request)

    def disconnected(self) -> None:
        """End the connection: restores are forgotten, the next connection begins them afresh."""
        self._connected = self._waiting = False
        self._output.clear()
        for id in (*self._restoring, *(one.id for one in self._pending.values() if one.kind == "set aside")):
            del self._pending[id]
        self._restoring.clear()
        self._to_restore.clear()

    def answer(self, frame: Done | Refused | Judged | Defined) -> Request:
        """Take an answer and return the request that it settles.

        Raises: CodecError for a request that was not made.
        """
        request = self._pending.pop(frame.request, None)
        if request is None:
            raise CodecError(f"request {frame.request} was answered, which was not asked")
        self._restoring.discard(request.id)
        self._restore(RESTORES_UNDERWAY)
        if request.kind == "context" and isinstance(frame, Done):
            self.context = {name: one for name, one in (self.context | request.values).items() if one is not None}
        if request.kind in ("unpublish", "set aside", "tell again", "context", "restore context"):
            if isinstance(frame, Refused):
                request.error = refusal(frame)
            return request
        if request.kind in ("judge", "define"):
            if isinstance(frame, Judged):
                request.judged = frame
            elif isinstance(frame, Defined):
                request.conditions = frame.conditions
            elif isinstance(frame, Refused):
                request.error = refusal(frame)
            return request
        entry = self._entries[request.number]
        if request.kind == "close":
            del self._entries[request.number]
        elif isinstance(frame, Refused):
            request.error = refusal(frame)
            if request.kind == "restore" and not entry.closing:
                self.close(request.number)
            elif request.kind == "open" and not entry.closing:
                del self._entries[request.number]
        else:
            entry.filter = request.filter
        return request

    def take(self) -> list[bytes]:
        """Return the encoded frames that are to be written, in order."""
        output, self._output = self._output, []
        return output

    def abandon(self) -> list[Request]:
        """Give up everything, at the end of the client; return the requests that nobody will answer."""
        lost = [
            request
            for request in self._pending.values()
            if request.kind not in ("restore", "restore context", "set aside")
        ]
        for request in lost:
            request.lost = True
        self._pending.clear()
        self._restoring.clear()
        self._to_restore.clear()
        self._entries.clear()
        self._output.clear()
        self._connected = False
        return lost

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
        assert all(request.id == id for id, request in self._pending.items())
        about = (
            one for one in self._pending.values() if one.number != NO_NUMBER and one.kind not in ("judge", "tell again")
        )
        assert all(request.number in self._entries for request in about)
        assert self._restoring <= self._pending.keys()
        assert self._entries.keys() >= set(self._to_restore)
        for number, entry in self._entries.items():
            kinds = [request.kind for request in self._pending.values() if request.number == number]
            assert entry.closing == ("close" in kinds)
            assert entry.filter is not None or entry.closing or "open" in kinds

    def _request(
        self,
        kind: Kind,
        number: int,
        filter: str,
        policy: str,
        settled: Callable[[Request], None] | None,
        instance: int | None = None,
        sequence: int = 0,
        key: str = "",
        *,
        values: Mapping[str, ContextValue | None] | None = None,
    ) -> Request:
        request = Request(self._next_id, kind, number, filter, policy, settled)
        request.values.update(values or ())
        request.instance, request.sequence, request.key = instance, sequence, key
        self._next_id += 1
        self._pending[request.id] = request
        if self._connected and (kind in ("restore", "restore context") or not self._waiting):
            self._send(request)
        return request

    def _send(self, request: Request) -> None:
        if request.kind == "close":
            self._output.append(encode_frame(Unsubscribe(request.id, request.number)))
        elif request.kind == "unpublish":
            self._output.append(encode_frame(Unpublish(request.id, request.instance, request.sequence, request.key)))
        elif request.define is not None:
            self._output.append(encode_frame(request.define))
        elif request.kind == "judge":
            self._output.append(encode_frame(Judge(request.id, request.number)))
        elif request.kind == "tell again":
            self._output.append(encode_frame(TellAgain(request.id, request.number)))
        elif request.kind in ("context", "restore context"):
            self._output.append(encode_frame(SetContext(request.id, request.values, whole=request.kind != "context")))
        elif request.kind == "set aside":
            self._output.append(encode_frame(SetAside(request.id, request.numbers, request.kept)))
        else:
            valid = request.kind != "update" and self._entries[request.number].valid
            initial = INITIAL_VALID if valid else INITIAL_NONE
            # An open that had no answer may have been in force all the same, and its rule have told something.
            again = request.kind == "restore" or request.repeated
            request.repeated = True
            frame = Subscribe(request.id, request.number, request.filter, request.policy, initial, again)
            self._output.append(encode_frame(frame))


def refusal(frame: Refused) -> KittiwakeError:
    """Return the exception that says what the frame says."""
    if frame.code == FilterError.code:
        return FilterError(frame.reason, position=frame.position, limit=frame.limit)
    if frame.code == PolicyError.code:
        return PolicyError(frame.reason, position=frame.position, limit=frame.limit)
    return RefusedError(frame.reason, code=frame.code, limit=frame.limit)

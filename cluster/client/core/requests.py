"""Track a client's subscriptions and its pending requests across reconnects.

A request stays pending until the broker replies. After a reconnect, the client first restores its context and its
confirmed subscriptions under their old numbers, and then resends the pending requests. A lost connection therefore
never leaves a request undecided.

    free -> opening -> open -> closing -> free        a refused open returns to free

Edge cases:

* If the application cancels a subscribe, a close request follows the open, so nothing remains at the broker.
* If the broker refuses a restore, for example under new limits, the application is notified. The subscription is also
  closed explicitly, because an update may be in flight behind the restore.
* A resent close may be refused, because the new connection never had the subscription. That counts as closed.
"""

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
    PASSIVE,
    AwaitSources,
    CheckFit,
    Define,
    Defined,
    DefinedCondition,
    Done,
    EmitState,
    FitChecked,
    ListSources,
    Refused,
    SetAside,
    SetContext,
    SourcesListed,
    Subscribe,
    Unpublish,
    Unsubscribe,
)

NUMBER_COUNT = 1 << SUBSCRIPTION_BITS

RESTORES_IN_FLIGHT = 64
"""Maximum resubscribe requests in flight while a client migrates, which is about 4 ms of work for the broker."""
NO_NUMBER = -1
"""The subscription number of a request that concerns no subscription."""

type ContextValue = bool | int | float | str
type FixedFrame = AwaitSources | CheckFit | Define | EmitState | ListSources | SetAside | SetContext | Unpublish
"""A frame that is the same each time that its request is sent, unlike Subscribe."""
Kind = Literal[
    "open",
    "update",
    "close",
    "restore",
    "unpublish",
    "set aside",
    "check fit",
    "emit state",
    "context",
    "restore context",
    "define",
    "list sources",
    "await sources",
]


class Request:
    """A request to the broker and, once answered, its result. Which fields are used depends on `kind`.

    Attributes:
        settled: A callback that the shell calls with the request once it is answered or lost.
        error: The exception for the broker's refusal, if any.
        lost: Whether the client ended before the reply.
        repeated: Whether the request has been sent before.
        fit: The reply to a CheckFit request.
        conditions: The reply to a Define request.
        sources: The reply to a ListSources request.
        retired: The number of rules in which a Define request has retired a device.
    """

    __slots__ = (
        *("error", "filter", "fit", "id", "kind", "lost", "number", "policy", "repeated"),
        *("conditions", "frame", "retired", "settled", "sources"),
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
        self.frame: FixedFrame | None = None
        self.sources: SourcesListed | None = None
        self.conditions: list[DefinedCondition] = []
        self.retired = 0
        self.fit: FitChecked | None = None
        self.error: KittiwakeError | None = None
        self.lost = self.repeated = False


class _Subscription:
    __slots__ = ("closing", "filter", "policy", "valid")

    def __init__(self, policy: str, valid: bool) -> None:
        self.valid = valid
        """Whether the subscription asks for the retained messages each time it is opened or restored."""
        self.filter: str | None = None
        """The subscription's filter as last confirmed by the broker, or None while it is opening."""
        self.policy = policy
        self.closing = False


class Requests:
    """The state machine for a client's subscriptions and other requests."""

    def __init__(self) -> None:
        self._entries: dict[int, _Subscription] = {}  # the subscriptions, by number
        self._pending: dict[int, Request] = {}
        """Unanswered requests by id, in the order in which they were made."""
        self._restoring: set[int] = set()  # the ids of the restore requests in flight
        self._to_restore: deque[int] = deque()
        """The numbers of subscriptions that still have to be resent to the broker after a reconnect."""
        self.context: dict[str, ContextValue] = {}
        """The confirmed values of the filters' `$name` variables. The dict is replaced, never modified in place."""
        self.cursor_of: Callable[[int], bytes] = lambda _: b""
        """Returns where a subscription with `since` resumes on a new connection."""
        self.next_id = 1
        """The id that the next request gets."""
        self._next_number = 0
        self._connected = False
        self._is_migrating = False  # whether a migration defers requests until `finish_move`
        self._output: list[bytes] = []

    @property
    def restoring(self) -> bool:
        return bool(self._restoring or self._to_restore)

    def closable(self, number: int) -> bool:
        entry = self._entries.get(number)
        return entry is not None and not entry.closing

    def filter_of(self, number: int) -> str:
        entry = self._entries.get(number)
        return "" if entry is None else entry.filter or ""

    def policy_of(self, number: int) -> str:
        return self._entries[number].policy

    def knows(self, number: int) -> bool:
        """Return whether the broker may still use this subscription number."""
        return number in self._entries

    @property
    def open_count(self) -> int:
        """The number of subscriptions that the broker may still have, including those that are closing."""
        return len(self._entries)

    @property
    def count(self) -> int:
        """The number of subscriptions that are open or opening, excluding those that are closing."""
        return sum(not entry.closing for entry in self._entries.values())

    def open(
        self,
        filter: str,
        policy: str,
        settled: Callable[[Request], None] | None = None,
        *,
        valid: bool = False,
    ) -> Request:
        """Request a subscription under a new number. With `valid`, it first receives the retained messages.

        A policy that ends with PASSIVE opens a subscription that wakes no sources.

        Raises:
            RefusedError: All 2**20 subscription numbers are in use.
        """
        if len(self._entries) >= NUMBER_COUNT:
            raise RefusedError("every subscription number is in use", code="too_many", limit=NUMBER_COUNT)
        # Reuse numbers as late as possible, so that ids saved by the application stay unambiguous.
        while self._next_number in self._entries:
            self._next_number = (self._next_number + 1) % NUMBER_COUNT
        number = self._next_number
        self._next_number = (number + 1) % NUMBER_COUNT
        self._entries[number] = _Subscription(policy, valid)
        return self._request("open", number, filter, policy, settled)

    def update(self, number: int, filter: str, settled: Callable[[Request], None] | None = None) -> Request:
        return self._request("update", number, filter, self._entries[number].policy, settled)

    def close(self, number: int, settled: Callable[[Request], None] | None = None) -> Request:
        entry = self._entries[number]
        assert not entry.closing, f"subscription {number} is closed twice"
        entry.closing = True
        return self._request("close", number, settled=settled)

    def adopt(self, number: int, filter: str, policy: str) -> None:
        """Register a subscription that an earlier program opened in the durable session."""
        entry = self._entries.setdefault(number, _Subscription(policy, False))
        entry.filter = filter
        self._next_number = max(self._next_number, (number + 1) % NUMBER_COUNT)

    def unpublish(
        self, instance: int | None, sequence: int, settled: Callable[[Request], None] | None = None, key: str = ""
    ) -> Request:
        """Request the withdrawal of a retained message. The arguments are as in the Unpublish frame."""
        return self._request("unpublish", settled=settled, frame=Unpublish(0, instance, sequence, key))

    def set_aside(self, numbers: bytes, kept: bytes) -> Request:
        """Ask the broker to pause unread subscriptions. Unlike other requests, this is not resent after a reconnect."""
        return self._request("set aside", frame=SetAside(0, numbers, kept))

    def check_fit(self, number: int) -> Request:
        """Request a check of a subscription against the attributes of recent publications."""
        return self._request("check fit", number, frame=CheckFit(0, number))

    def define(self, frame: Define) -> Request:
        """Request that a condition (a named rule run by the cluster) be defined or removed, or that all be listed."""
        return self._request("define", frame=frame)

    def list_sources(self, frame: ListSources) -> Request:
        return self._request("list sources", frame=frame)

    def await_sources(self, frame: AwaitSources) -> Request:
        return self._request("await sources", frame=frame)

    def emit_state(self, number: int) -> Request:
        """Request that a subscription's rule re-emit its current state."""
        return self._request("emit state", number, frame=EmitState(0, number))

    def set_context(
        self, values: Mapping[str, ContextValue | None], settled: Callable[[Request], None] | None = None
    ) -> Request:
        """Request new values for the filters' `$name` variables. None removes a variable."""
        return self._request("context", settled=settled, frame=SetContext(0, dict(values)))

    def connected(
        self, *, waiting: bool = False, held: Collection[int] = (), context: Mapping[str, ContextValue] | None = None
    ) -> None:
        """Restore the filter variables and subscriptions on a new connection, and resend the pending requests.

        Args:
            waiting: Whether the client is migrating. Restores are then paced and other requests wait for `finish_move`,
                so that the old and the new session have the same subscriptions.
            held: The subscriptions that a durable session still has, which need no restoring.
            context: The broker's values of `$names`, or None if it does not support contexts.
        """
        self._connected = True
        self._is_migrating = waiting
        unanswered = list(self._pending.values())
        if context is not None and repr(context) != repr(self.context):  # repr, because 1 == True
            frame = SetContext(0, dict(self.context), whole=True)
            self._restoring.add(self._request("restore context", frame=frame).id)
        for number, entry in self._entries.items():
            if entry.filter is not None and not entry.closing and number not in held:
                self._to_restore.append(number)
        self._restore(RESTORES_IN_FLIGHT if waiting else len(self._to_restore))
        if not waiting:
            for request in unanswered:
                self._send(request)

    def resumed(self) -> None:
        """Record that the broker resumed the durable session after a reconnect.

        Pending requests are then resent as first attempts, so that their subscriptions keep their rule state.
        """
        for request in self._pending.values():
            request.repeated = False

    def _restore(self, most: int) -> None:
        """Resend subscriptions after a reconnect, until `most` requests are in flight or none remain."""
        while self._to_restore and len(self._restoring) < most:
            number = self._to_restore.popleft()
            entry = self._entries[number]
            assert entry.filter is not None, f"subscription {number} was never held"
            self._restoring.add(self._request("restore", number, entry.filter, entry.policy).id)

    def finish_move(self) -> None:
        """Send the requests that were deferred during a migration."""
        if self._is_migrating:
            self._restore(len(self._restoring) + len(self._to_restore))
            self._is_migrating = False
            for request in self._pending.values():
                if request.id not in self._restoring:
                    self._send(request)

    def disconnected(self) -> None:
        """Handle a lost connection. Requests to restore or to pause are dropped, as the next one recreates them."""
        self._connected = self._is_migrating = False
        self._output.clear()
        for id in (*self._restoring, *(one.id for one in self._pending.values() if one.kind == "set aside")):
            del self._pending[id]
        self._restoring.clear()
        self._to_restore.clear()

    def answer(self, frame: Done | Refused | FitChecked | Defined | SourcesListed) -> Request:
        """Apply the broker's reply, and return the request that it completes.

        Raises:
            CodecError: No request with this id is pending.
        """
        request = self._pending.pop(frame.request, None)
        if request is None:
            raise CodecError(f"request {frame.request} was answered, which was not asked")
        self._restoring.discard(request.id)
        self._restore(RESTORES_IN_FLIGHT)
        if request.kind == "context" and isinstance(frame, Done):
            assert isinstance(request.frame, SetContext)
            self.context = {name: one for name, one in (self.context | request.frame.values).items() if one is not None}
        if request.kind not in ("open", "update", "close", "restore"):  # it changes no subscription
            if isinstance(frame, FitChecked):
                request.fit = frame
            elif isinstance(frame, SourcesListed):
                request.sources = frame
            elif isinstance(frame, Defined):
                request.conditions, request.retired = frame.conditions, frame.retired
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
        """Return the encoded frames to write, in order."""
        output, self._output = self._output, []
        return output

    def abandon(self) -> list[Request]:
        """Discard all state when the client ends, and return the application's requests, now marked as lost."""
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

    def _request(
        self,
        kind: Kind,
        number: int = NO_NUMBER,
        filter: str = "",
        policy: str = "",
        settled: Callable[[Request], None] | None = None,
        frame: FixedFrame | None = None,
    ) -> Request:
        request = Request(self.next_id, kind, number, filter, policy, settled)
        request.frame = None if frame is None else replace(frame, request=request.id)
        self.next_id += 1
        self._pending[request.id] = request
        is_deferred = self._is_migrating and kind not in ("restore", "restore context")
        if kind == "set aside" or (self._connected and not is_deferred):
            self._send(request)
        return request

    def _send(self, request: Request) -> None:
        if request.kind == "close":
            self._output.append(encode_frame(Unsubscribe(request.id, request.number)))
        elif request.frame is not None:
            self._output.append(encode_frame(request.frame))
        else:
            valid = request.kind != "update" and self._entries[request.number].valid
            initial = INITIAL_VALID if valid else INITIAL_NONE
            # An unanswered open may still have taken effect, and its rule may have emitted results.
            again = request.kind == "restore" or request.repeated
            request.repeated = True
            policy = request.policy.removesuffix(PASSIVE)
            wakes = policy == request.policy
            frame = Subscribe(
                request.id,
                request.number,
                request.filter,
                policy,
                initial,
                again,
                wakes,
                self.cursor_of(request.number),
            )
            self._output.append(encode_frame(frame))


def refusal(frame: Refused) -> KittiwakeError:
    if frame.code == FilterError.code:
        return FilterError(frame.reason, position=frame.position, limit=frame.limit)
    if frame.code == PolicyError.code:
        return PolicyError(frame.reason, position=frame.position, limit=frame.limit)
    return RefusedError(frame.reason, code=frame.code, limit=frame.limit)

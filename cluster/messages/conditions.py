"""Messages about conditions: named rules that the coordinator stores and the connection points run."""

from hashlib import sha256
from typing import Literal, NamedTuple

import msgspec

from cluster.messages.base import Message
from cluster.messages.erasures import ErasureRequest

ConditionKind = Literal["defined", "configured", "shared"]
Device = dict[str, bool | int | float | str]
"""The attribute values that identify a device, such as {"truck": "T1"}."""
ConditionState = Literal["starting", "running", "paused", "failed"]


def restart_warning(name: str, former: int | None, generation: int) -> str:
    """Return the warning for a change that has discarded the state of a condition's generation `former`, or ""."""
    if former in (None, generation):
        return ""
    return (
        f"the condition {name} has restarted without its state: any active alarms have ended, and it knows a device "
        "only from its next reading, or from the stored readings that a clause such as `warm 1d` selects"
    )


def definition_warning(name: str, former: int | None, generation: int, place: str) -> str:
    """Return what the user who has just defined a condition must know, or ""."""
    placed = (
        f"the readings that gateways summarise for {name} reach neither the map nor the stored readings; "
        "a gateway still sends each reading that a subscriber, a sink or another condition wants, "
        "and with output.all every reading, unless it has `outbox.send: wanted`"
    )
    return "; ".join(filter(None, (restart_warning(name, former, generation), placed * (place == "gateways"))))


class Part(msgspec.Struct, frozen=True, array_like=True):
    """A durable session that runs a divided condition for some of its keys."""

    number: int
    buckets: int
    """The buckets of those keys, one bit for each."""
    donor: int | None = None
    """The part that had the keys before, until its results up to the queue position `position` are acknowledged.

    This part publishes nothing until then.
    """
    position: int = 0


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """A condition as the coordinator stores it, with its filter and rule in canonical text form."""

    name: str
    filter: str = ""
    rule: str = ""
    of: tuple[str, ...] = ()
    """The names of the conditions whose results this condition consumes. Empty if it consumes readings."""
    kind: ConditionKind = "defined"
    user: str = ""
    """The user who defined the condition. Empty for an operator, the configuration, or a cluster without users."""
    role: str = ""
    """The defining user's role, if that user logged in by token or directory and is not in the users file."""
    receives: str = "all"
    """The user's receive permission (`Permission.receives`), which limits the condition's input."""
    generation: int = 0
    """A version number unique among all conditions. It changes whenever this condition's state is discarded."""
    restarted: bool = False
    """Whether an earlier version of this condition has run. If so, its first result is a `restarted` notice."""
    state: ConditionState = "starting"
    reason: str = ""
    """Why the condition is paused or has failed."""
    past: str = ""
    """The `since` or `warm` clause with which the condition starts, or ""."""
    parts: tuple[Part, ...] = ()
    """Empty until the condition has enough keys to be divided."""
    severity: str = ""
    first_receives: str = ""
    """The `receives` with which this generation began, once it has been edited without a restart; until then ""."""
    place: str = "cluster"  # or "gateways", which then summarise their own readings for it
    zones: bytes = b""
    """The packed zones whose digest the rule's `in_zone` has (`language/zones.py`)."""

    @property
    def revision(self) -> str:
        """A digest of what a user can edit. A counter would reveal the changes of other users' conditions."""
        place = (self.place,) if self.is_placed else ()  # programs may hold revisions from before this field
        return sha256(repr((self.text, self.of, self.severity, *place)).encode()).hexdigest()[:16]

    @property
    def is_placed(self) -> bool:
        return self.place == "gateways"

    @property
    def is_stopped(self) -> bool:
        return self.state in ("paused", "failed")

    @property
    def has_state(self) -> bool:
        """Whether the rule runs. A paused alarm does, but publishes nothing, so that it can resume with its state."""
        return self.state == "running" or (self.state == "paused" and bool(self.first_receives))

    @property
    def text(self) -> str:
        return f"{self.filter} then {self.rule} {self.past}".rstrip()


class Definitions(Message, frozen=True, array_like=True, tag=110, gc=False):
    """Coordinator to connection points: the list of all conditions, sent before accepting clients and on changes."""

    version: int
    """The version of the condition list. It increases with each change, and no `Definition.generation` exceeds it."""
    definitions: list[Definition]


class DefinitionsInForce(Message, frozen=True, array_like=True, tag=111, gc=False):
    """Connection point to coordinator: this version of the condition list has been applied.

    The results of removed conditions have been deleted as well, and edited conditions run in their new form.
    """

    version: int


class StartCondition(Message, frozen=True, array_like=True, tag=112, gc=False):
    """Coordinator to connection point: create this condition's durable session. Repeated until the session exists."""

    name: str


class ConditionReport(Message, frozen=True, array_like=True, tag=113, gc=False):
    """Connection point to coordinator: a condition is now running, has failed, or has lost its state.

    Repeated until the coordinator's condition list reflects the change.
    """

    name: str
    generation: int
    outcome: Literal["running", "failed", "lost"]
    """`running`: the condition's subscription is active. `lost`: its state is gone, so it must start afresh."""
    reason: str = ""


class ConditionRequest(Message, frozen=True, array_like=True, tag=114, gc=False):
    """Connection point to coordinator: a client's request about conditions. Resent after a coordinator failover."""

    number: int
    """The request id, echoed in the reply. 0 requests no reply."""
    action: Literal["define", "replace", "remove", "list", "renew", "retire"]
    """The requested operation.

    `renew` keeps a rule shared by subscribers from expiring, and recreates it if the full definition is given.
    """
    definition: Definition
    """The condition to act on, with the requester's user and role. For `remove`, only its name is needed."""
    device: Device = msgspec.field(default_factory=dict)
    """The device whose rule state a `retire` request deletes.

    If `definition` has no name, the state is deleted in all rules.
    """
    severity: str | None = None  # None keeps the present value, as does a `place` of None
    if_revision: str | None = None  # refuse the change unless the condition still has this `Definition.revision`
    at_s: float = 0.0
    """The Unix time of the request."""
    place: str | None = None
    by: str = ""
    """The client that makes the request, for the log of changes."""


class ConditionAnswer(Message, frozen=True, array_like=True, tag=115, gc=False):
    """Coordinator to connection point: a client's request about conditions has taken effect, or was refused."""

    number: int
    definitions: list[Definition]
    """The conditions that were defined, removed or listed."""
    code: str = ""
    """Empty on success. Otherwise `code`, `reason` and `limit` are as in the Refused frame."""
    reason: str = ""
    limit: int | None = None
    retired: int = 0
    """The number of rules that had state for a retired device."""
    skipped: dict[str, tuple[int, str]] = msgspec.field(default_factory=dict)
    """The number of skipped readings and the main reason, by the name of a listed condition."""
    warning: str = ""


class RetiredDevice(NamedTuple):
    """A device that was retired in all rules, and the Unix time of that."""

    device: Device
    at_s: float


class RetireDevice(Message, frozen=True, array_like=True, tag=116, gc=False):
    """Coordinator to connection point: delete a device's state in a condition, or in all rules if none is named."""

    number: int
    device: Device
    condition: str
    erasure: ErasureRequest | None = None
    """Replaces `device` with several devices, whose retained messages are deleted too."""


class DeviceRetired(Message, frozen=True, array_like=True, tag=117, gc=False):
    """Connection point to coordinator: the reply to RetireDevice, sent once the deletion is on disk."""

    number: int
    rules: int
    """The number of rules that had state for the device, without those in `divided`."""
    is_complete: bool
    """False if some rule's state was unavailable, because its session is migrating."""
    divided: tuple[str, ...] = ()
    """The divided conditions that had such state. Other connection points may name them too."""


class DividePart(Message, frozen=True, array_like=True, tag=118, gc=False):
    """Coordinator to connection point: give these buckets of the part `donor` to the new part `number` at `slot`.

    The connection point may give fewer of them, or none. Repeated until the condition's parts have changed.
    """

    name: str
    generation: int
    number: int
    donor: int
    buckets: int
    slot: int


class PartReport(Message, frozen=True, array_like=True, tag=119, gc=False):
    """Connection point to coordinator: progress in dividing a condition. Repeated until it has had its effect."""

    name: str
    generation: int
    event: Literal["large", "given", "published"]
    """What has happened.

    large      the condition has enough keys to be divided
    given      the new part has its state
    published  the donor's results from before the division are acknowledged
    """
    part: Part


ConditionMessage = (
    Definitions
    | DefinitionsInForce
    | StartCondition
    | ConditionReport
    | ConditionRequest
    | ConditionAnswer
    | RetireDevice
    | DeviceRetired
    | DividePart
    | PartReport
)

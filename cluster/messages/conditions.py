"""Defined conditions: the coordinator keeps their list, and connection points run them (`cluster/conditions/`)."""

from __future__ import annotations

from typing import Literal

import msgspec

from cluster.messages.base import Message

ConditionKind = Literal["defined", "configured", "shared"]
ConditionState = Literal["starting", "running", "paused", "failed"]


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """A condition, as the coordinator keeps it on disk.

    filter, rule: as canonical text.
    of:         the conditions whose results it takes; empty if it takes readings.
    user:       who defined it; "" for an operator, the configuration, and where there are no users.
    role:       of a user of a token or a directory, which the file with the users does not name.
    receives:   what that user may receive, as `Permission.receives`; the condition sees nothing else.
    generation: a number that no other definition has had. It changes whenever the condition's state is discarded.
    restarted:  an earlier generation has run, so the first result is `restarted`.
    reason:     why it is paused or has failed.
    """

    name: str
    filter: str = ""
    rule: str = ""
    of: tuple[str, ...] = ()
    kind: ConditionKind = "defined"
    user: str = ""
    role: str = ""
    receives: str = "all"
    generation: int = 0
    restarted: bool = False
    state: ConditionState = "starting"
    reason: str = ""

    @property
    def is_stopped(self) -> bool:
        """Whether it is paused or has failed; then it has no session."""
        return self.state in ("paused", "failed")

    @property
    def text(self) -> str:
        """The filter and the rule, as a subscription would have them."""
        return f"{self.filter} then {self.rule}"


class Definitions(Message, frozen=True, array_like=True, tag=110, gc=False):
    """C -> CP, before Serve and at each change: all conditions. Not sent by a cluster that never had one.

    version: rises with each change. No generation is above it.
    """

    version: int
    definitions: list[Definition]


class DefinitionsInForce(Message, frozen=True, array_like=True, tag=111, gc=False):
    """CP -> C: no result of a generation that this version lacks is valid here."""

    version: int


class StartCondition(Message, frozen=True, array_like=True, tag=112, gc=False):
    """C -> CP: begin the durable session of this condition, which has no home. Repeated until it has one."""

    name: str


class ConditionReport(Message, frozen=True, array_like=True, tag=113, gc=False):
    """CP -> C: what has become of a condition. Repeated until Definitions shows it.

    outcome: `running`: its subscription is in force. `lost`: its state is gone, so it needs a new generation.
    """

    name: str
    generation: int
    outcome: Literal["running", "failed", "lost"]
    reason: str = ""


class ConditionRequest(Message, frozen=True, array_like=True, tag=114, gc=False):
    """CP -> C: what a client asks for. Sent again to a new coordinator.

    number:     comes back in the answer; 0 if none is wanted.
    definition: its user and role say who asks. `remove` needs only the name besides, `list` nothing.
                `renew` prolongs the lease of a shared rule, and starts it again if more than the name is given.
    """

    number: int
    action: Literal["define", "replace", "remove", "list", "renew"]
    definition: Definition


class ConditionAnswer(Message, frozen=True, array_like=True, tag=115, gc=False):
    """C -> CP: the request is in force everywhere, or refused.

    definitions: what was defined, removed or listed. code, reason, limit: as in the frame Refused; "" if it is not.
    """

    number: int
    definitions: list[Definition]
    code: str = ""
    reason: str = ""
    limit: int | None = None


ConditionMessage = (
    Definitions | DefinitionsInForce | StartCondition | ConditionReport | ConditionRequest | ConditionAnswer
)

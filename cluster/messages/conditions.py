"""Messages about defined conditions, which the coordinator stores and connection points run."""

from __future__ import annotations

from typing import Literal

import msgspec

from cluster.messages.base import Message

ConditionKind = Literal["defined", "configured", "shared"]
ConditionState = Literal["starting", "running", "paused", "failed"]


class Definition(msgspec.Struct, frozen=True, array_like=True):
    """A condition as the coordinator stores it, with its filter and rule in canonical text form."""

    name: str
    filter: str = ""
    rule: str = ""
    of: tuple[str, ...] = ()
    """The conditions whose results are its input. Empty if its input is readings."""
    kind: ConditionKind = "defined"
    user: str = ""
    """The user who defined it. Empty for an operator, the configuration, or a cluster without users."""
    role: str = ""
    """The role of a token or directory user, who is not listed in the users file."""
    receives: str = "all"
    """The user's receive permission (`Permission.receives`), which limits the condition's input."""
    generation: int = 0
    """A number unique among all definitions. It changes whenever the condition's state is discarded."""
    restarted: bool = False
    """Whether an earlier generation has run, in which case the first result is `restarted`."""
    state: ConditionState = "starting"
    reason: str = ""
    """Why the condition is paused or has failed."""

    @property
    def is_stopped(self) -> bool:
        return self.state in ("paused", "failed")

    @property
    def text(self) -> str:
        return f"{self.filter} then {self.rule}"


class Definitions(Message, frozen=True, array_like=True, tag=110, gc=False):
    """Coordinator to connection points: all conditions. Sent before Serve and on each change, once any has existed."""

    version: int
    """Increases with each change, and is at least as high as every generation."""
    definitions: list[Definition]


class DefinitionsInForce(Message, frozen=True, array_like=True, tag=111, gc=False):
    """Connection point to coordinator: results of conditions missing from this version are no longer retained."""

    version: int


class StartCondition(Message, frozen=True, array_like=True, tag=112, gc=False):
    """Coordinator to connection point: create this condition's durable session. Repeated until the session exists."""

    name: str


class ConditionReport(Message, frozen=True, array_like=True, tag=113, gc=False):
    """Connection point to coordinator: a condition's state has changed. Repeated until Definitions reflects it."""

    name: str
    generation: int
    outcome: Literal["running", "failed", "lost"]
    """`running`: its subscription is active. `lost`: its state is gone, so it needs a new generation."""
    reason: str = ""


class ConditionRequest(Message, frozen=True, array_like=True, tag=114, gc=False):
    """Connection point to coordinator: a client's request about conditions. Resent after a coordinator failover."""

    number: int
    """The request id, echoed in the reply. 0 requests no reply."""
    action: Literal["define", "replace", "remove", "list", "renew"]
    """`renew` extends a shared rule's lease, and recreates the rule if the full definition is given."""
    definition: Definition
    """Its user and role identify the requester. Besides those, `remove` needs only the name and `list` nothing."""


class ConditionAnswer(Message, frozen=True, array_like=True, tag=115, gc=False):
    """Coordinator to connection point: a ConditionRequest has taken effect everywhere, or was refused."""

    number: int
    definitions: list[Definition]
    """The conditions that were defined, removed or listed."""
    code: str = ""
    """Empty on success. Otherwise `code`, `reason` and `limit` are as in the Refused frame."""
    reason: str = ""
    limit: int | None = None


ConditionMessage = (
    Definitions | DefinitionsInForce | StartCondition | ConditionReport | ConditionRequest | ConditionAnswer
)

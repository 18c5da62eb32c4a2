"""Typed overloads of `subscribe`, one per kind of rule, shared by the asyncio and the blocking client.

They let editors complete a rule's keywords, and type checkers reject invalid combinations.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeVar, Unpack, overload

if TYPE_CHECKING:
    from cluster.client.streams import Initial, Policy
    from cluster.helpers.duration import Duration
    from cluster.language.filter import FilterLike
    from cluster.language.replay_clauses import PastKeywords
    from cluster.rules import keywords

Result_co = TypeVar("Result_co", covariant=True)


class SubscribeMethod(Protocol[Result_co]):
    """The type of a client's `subscribe` method. `Client.subscribe` describes the arguments."""

    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        lifetime: Duration | None = None,
        **past: Unpack[PastKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.WhenKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.SilentKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.TopKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.AtMostKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.ShowKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.EveryKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        **rule: Unpack[keywords.OnlyKeywords],
    ) -> Result_co: ...
    @overload
    def __call__(
        self,
        filter: FilterLike = "true",
        *,
        policy: Policy = "block",
        initial: Initial = "none",
        wakes: bool = True,
        sources: int,
        prefer: str | None = None,
        rotate: Duration = 600,
        identify: str | None = None,
        **rule: Unpack[keywords.AnyRuleKeywords],
    ) -> Result_co: ...


def with_rule_keywords(method: Callable[..., Result_co]) -> SubscribeMethod[Result_co]:
    """Give a method the overloads of `subscribe` for type checkers, without changing it at run time."""
    return method

"""Typed overloads of `subscribe`, one per kind of rule, shared by the asyncio and the blocking client.

They let editors complete a rule's keywords, and type checkers reject invalid combinations.
"""

from collections.abc import Callable, Sequence
from typing import Protocol, Required, TypedDict, Unpack, overload

from cluster.client.streams import Initial, Policy
from cluster.helpers.duration import Duration
from cluster.language.filter import FilterLike
from cluster.language.replay_clauses import PastKeywords
from cluster.rules import keywords


class _Delivery(TypedDict, total=False):
    """The keywords that every subscription accepts."""

    policy: Policy
    initial: Initial
    wakes: bool
    keep: bool | None


class _Plain(_Delivery, PastKeywords, total=False):
    lifetime: Duration | None


class _When(_Delivery, keywords.WhenKeywords): ...


class _Silent(_Delivery, keywords.SilentKeywords): ...


class _Top(_Delivery, keywords.TopKeywords): ...


class _AtMost(_Delivery, keywords.AtMostKeywords): ...


class _Show(_Delivery, keywords.ShowKeywords): ...


class _Every(_Delivery, keywords.EveryKeywords): ...


class _Only(_Delivery, keywords.OnlyKeywords): ...


class _Group(_Delivery, total=False):
    group: Required[str]
    per: str | Sequence[str] | None
    durable: bool
    partitions: int | None
    manual_ack: bool
    max_deliver: int | None
    expires: Duration | None
    handling_time: Duration | None
    replace: bool


class _Sources(_Delivery, keywords.AnyRuleKeywords, total=False):
    sources: Required[int]
    prefer: str | None
    rotate: Duration
    identify: str | None


class SubscribeMethod[Result](Protocol):
    """The type of a client's `subscribe` method. `Client.subscribe` describes the arguments."""

    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Plain]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_When]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Silent]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Top]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_AtMost]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Show]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Every]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Only]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Sources]) -> Result: ...
    @overload
    def __call__(self, filter: FilterLike = "true", **options: Unpack[_Group]) -> Result: ...


def with_rule_keywords[Result](method: Callable[..., Result]) -> SubscribeMethod[Result]:
    """Give a method the overloads of `subscribe` for type checkers, without changing it at run time."""
    return method

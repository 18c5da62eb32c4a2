"""A subscription that keeps only some sources awake, by following the list of sources and updating its own filter."""

import asyncio
import itertools
from collections.abc import Mapping
from typing import Any, Literal

from cluster.client.channel import Channel
from cluster.client.core.inbox import Inbox
from cluster.client.core.lifetime import without_start
from cluster.client.core.notification import Notification
from cluster.client.discovery import POLL_S, Sources, form_in_context
from cluster.client.filters import THEN, filter_text, has_past, has_rule, has_shared_rule, split_rule
from cluster.client.notices import LOG
from cluster.client.streams import Policy, Stream, Subscription
from cluster.errors import ConnectionLostError, FilterError, KittiwakeError
from cluster.helpers.duration import seconds_of
from cluster.interest.cards import SourceCard
from cluster.interest.selection import Selection
from cluster.language.filter import FilterLike, read_filter
from cluster.language.limits import DEFAULT_LIMITS, WIDEST_LIMITS, counted_bytes
from cluster.rules.parsed import RULES

ROTATE_S = 600


class SelectingSubscription(Subscription):
    """A subscription with `sources=`.

    Args:
        keywords: The keyword arguments of `subscribe` for the selection and for a rule.
    """

    def __init__(
        self,
        channel: Channel,
        streams: dict[Inbox, Stream],
        policy: Policy,
        filter: FilterLike,
        keywords: Mapping[str, Any],
    ) -> None:
        super().__init__(channel, streams, policy)
        rule = dict(keywords)
        rule_uses_per = bool(rule.keys() & (set(RULES) - {"lifetime"}))  # otherwise `per` is only for the selection
        per = (rule.get("per") if rule_uses_per else rule.pop("per", None)) or "all"
        self._selection = Selection(
            rule.pop("sources"),
            per if isinstance(per, str) else ", ".join(per),
            rule.pop("prefer", None),
            seconds_of(rule.pop("rotate", ROTATE_S), "rotate"),
            rule.pop("identify", None),
        )
        self._base, self._rule = _split(filter_text(filter, rule))  # the application's filter, and its rule
        self._searched: tuple[str, str] | None = None
        """The filter and the context for which `_sources` was created."""
        self._sent = ""
        """The filter that was last requested, without the rule."""
        self._newest: Notification | None = None  # the last notification that was reported to `_selection`
        self._warned: set[str] = set()
        self._lock = asyncio.Lock()
        self._task: asyncio.Task[None] | None = None

    @property
    def selected(self) -> list[SourceCard]:
        return self._selection.chosen

    async def first_text(self) -> str:
        """Choose the first sources, and return the text to subscribe with.

        In a durable session, this is the text of the same subscription of an earlier program, so that it is resumed.
        """
        self._sent = await self._chosen_filter()
        for text, policy in self._channel.protocol.left_behind.values():
            filter, rule = split_rule(without_start(text))
            if (policy, rule) == (self.policy, self._rule) and filter.startswith(self._whole_filter):
                self._sent = filter
        return f"{self._sent} {THEN} {self._rule}" if self._rule else self._sent

    def start(self) -> None:
        """Keep the selection current until the subscription ends."""
        if self._end is None:
            self._task = asyncio.create_task(self._follow())

    async def update(self, filter: FilterLike) -> None:
        async with self._lock:
            before = self._base
            self._base, rule = _split(filter_text(filter))
            try:
                chosen = await self._chosen_filter()
                await super().update(f"{chosen} {THEN} {rule}" if rule else chosen)
                self._sent, self._rule = chosen, rule or self._rule
            except KittiwakeError:
                self._base = before
                raise

    @property
    def _whole_filter(self) -> str:
        """The filter without a selection. The double parentheses mark the subscription for `first_text`."""
        return f"(({self._base}))"

    async def _chosen_filter(self) -> str:
        context, selection = self._channel.protocol.requests.context, self._selection
        is_new = self._searched != (self._base, repr(context))
        if is_new:
            self._sources = Sources(self._channel, form_in_context(self._base, context))
            self._searched = self._base, repr(context)
        if await self._sources.changes() or is_new:
            selection.set_sources(self._sources._copy.cards.values())
        sees_readings = not (self._queue or self._delivery.wide or has_rule(f"true {THEN} {self._rule}"))
        selection.choose(asyncio.get_running_loop().time(), sees_readings=sees_readings)
        if selection.unusable:
            self._warn(
                "sources that announce no fixed attribute to identify them, or not the attributes in `per`, are never "
                "selected",
                f"such as {selection.unusable[0].publisher}",
            )
        if selection.ambiguous:
            name, value = selection.ambiguous[0]
            self._warn(
                "sources with the same identity count as one, and wake or sleep together",
                f"such as those with {name} {value!r}; announce a unique attribute, and name it in `identify`",
            )
        text = f"{self._whole_filter} and ({selection.filter})"
        if counted_bytes(text + self._rule, DEFAULT_LIMITS) + len(THEN) + 2 <= DEFAULT_LIMITS.text_bytes:
            return text
        self._warn("the selected sources do not fit into a filter, so all sources are wanted", "use larger cells")
        return self._whole_filter

    async def _follow(self) -> None:
        try:
            while True:
                async with self._lock:
                    chosen = await self._chosen_filter()
                    if chosen != self._sent:
                        self._sent = chosen
                        try:
                            await super().update(chosen)
                        except FilterError as error:
                            self._warn("the cluster refuses the selection, so all sources are wanted", str(error))
                            await super().update(self._whole_filter)
                await asyncio.sleep(POLL_S)
        except ConnectionLostError:
            return  # the client ends the stream
        except KittiwakeError as error:
            if not self.closed:
                self._lose(error)

    def _warn(self, problem: str, detail: str) -> None:
        if problem not in self._warned:
            self._warned.add(problem)
            LOG.warning("subscription to %.100s: %s (%s)", self._base, problem, detail)

    def _wake(self) -> None:
        if self._queue and self._end is None:
            now_s = asyncio.get_running_loop().time()
            arrived = list(itertools.takewhile(lambda one: one is not self._newest, reversed(self._queue)))
            for notification in reversed(arrived):
                self._selection.delivered(notification.attributes, now_s)
            self._newest = self._queue[-1]
        super()._wake()

    def _finish(self, end: KittiwakeError | Literal["closed"]) -> None:
        if self._task is not None:
            self._task.cancel()
        super()._finish(end)


def _split(text: str) -> tuple[str, str]:
    """Return a subscription's filter as text, and its rule."""
    if has_shared_rule(text):
        raise FilterError("a shared rule cannot select sources, because its filter must stay the same")
    if has_past(text):
        raise FilterError("sources are selected for live readings only, so `sources` excludes `since` and `warm`")
    return (read_filter(text, WIDEST_LIMITS).text, "") if text.startswith("{") else split_rule(text)

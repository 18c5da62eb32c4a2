"""The methods of `Client` for conditions: named rules that the cluster runs (docs/reference/conditions.md)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from cluster.client.channel import Channel
from cluster.client.filters import filter_text
from cluster.errors import RefusedError
from cluster.wire.frames import Define, DefinedCondition

if TYPE_CHECKING:
    from typing import Unpack

    from cluster.folding.keywords import AnyRuleKeywords
    from cluster.language.filter import FilterLike


class DefiningClient:
    """The part of `Client` that manages named rules (conditions). Requests survive reconnects and cancellation."""

    _channel: Channel

    async def define(
        self,
        name: str,
        filter: FilterLike = "true",
        *,
        of: str | Iterable[str] = (),
        replace: bool = False,
        **rule: Unpack[AnyRuleKeywords],
    ) -> DefinedCondition:
        """Define a condition: a named rule that the cluster runs until `undefine`, publishing its results.

        The condition sees everything published after this returns. Subscribers receive its results with a filter such
        as `condition == 'NAME'`. Repeating an identical definition changes nothing.

        Args:
            name: The condition's name.
            filter: Selects the input, as in `subscribe`.
            of: The names of conditions whose results are the input, instead of readings.
            replace: Whether to replace a different condition with this name, discarding its state.
            **rule: The rule keywords, as in `subscribe`.

        Returns:
            The condition as the cluster has stored it.

        Raises:
            FilterError: The filter or the rule is invalid.
            RefusedError: The name is taken, the user lacks permission, or a limit is reached.
            ConnectionLostError: The client has ended.
        """
        sources = [of] if isinstance(of, str) else list(of)
        frame = Define(0, "replace" if replace else "define", name, filter_text(filter, rule), sources)
        return (await self._ask_conditions(frame))[0]

    async def undefine(self, name: str) -> None:
        """Remove a condition (a named rule) with its state and retained results. An unknown name is not an error.

        Raises:
            RefusedError: Another condition uses its results, or it is defined in the configuration.
            ConnectionLostError: The client has ended.
        """
        await self._ask_conditions(Define(0, "remove", name))

    async def conditions(self) -> list[DefinedCondition]:
        """List the named rules (conditions) and shared rules by name. Seeing other users' needs `define: all`.

        Raises:
            RefusedError: The cluster refused the request.
            ConnectionLostError: The client has ended.
        """
        return await self._ask_conditions(Define(0, "list"))

    async def _ask_conditions(self, frame: Define) -> list[DefinedCondition]:
        from cluster.conditions.definition import check_request

        self._channel.check_open()
        check_request(frame)  # checked locally, because a malformed or oversized frame would close the connection
        welcome = self._channel.protocol.welcome
        if welcome is not None and not welcome.defines:
            raise RefusedError("this cluster is too old for defined conditions", code="unknown")
        request = await self._channel.call(self._channel.protocol.requests.define(frame))
        return request.conditions

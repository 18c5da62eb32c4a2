"""What a client offers to define, remove and list conditions (`docs/reference/conditions.md`)."""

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
    """Asks the cluster about its conditions. A request is repeated after a lost connection, and outlives a cancel."""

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
        """Have the cluster run a rule and publish its results, until `undefine`. It takes all that is published after
        this returns. Subscribers get the results with a filter such as `condition == 'NAME'`.

        filter, rule: as in `subscribe`. Defining the same again changes nothing.
        of:      names of conditions whose results it takes, in place of readings.
        replace: a different condition of this name is replaced, and its state discarded; otherwise that is refused.
        Raises: FilterError, RefusedError, ConnectionLostError.
        """
        sources = [of] if isinstance(of, str) else list(of)
        frame = Define(0, "replace" if replace else "define", name, filter_text(filter, rule), sources)
        return (await self._ask_conditions(frame))[0]

    async def undefine(self, name: str) -> None:
        """Remove a condition with its state and its valid results. An unknown name is no error.

        Raises: RefusedError while another condition takes its results, or if it is configured; ConnectionLostError.
        """
        await self._ask_conditions(Define(0, "remove", name))

    async def conditions(self) -> list[DefinedCondition]:
        """Return the conditions and shared rules, by name; of a user who may not define all, its own.

        Raises: RefusedError, ConnectionLostError.
        """
        return await self._ask_conditions(Define(0, "list"))

    async def _ask_conditions(self, frame: Define) -> list[DefinedCondition]:
        from cluster.conditions.definition import check_request

        self._channel.check_open()
        check_request(frame)  # here as well, as a malformed or oversized frame would end the connection
        welcome = self._channel.protocol.welcome
        if welcome is not None and not welcome.defines:
            raise RefusedError("this cluster is too old for defined conditions", code="unknown")
        request = await self._channel.call(self._channel.protocol.requests.define(frame))
        return request.conditions

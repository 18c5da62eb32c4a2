"""The requests that list, check, try, save and remove conditions."""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Final

import msgspec
import yaml

from actors.services.web.console.access import Caller, Forbidden, Unavailable
from actors.services.web.console.alarms.changes import Changes, answer_in_time
from actors.services.web.console.alarms.muting import MuteRights, own_mutes
from actors.services.web.console.alarms.trial import Trial
from actors.services.web.console.requests import Body, Name, Route
from actors.services.web.console.watch import ClusterWatch
from actors.services.web.site import Site
from actors.services.web.zones import ConditionZones
from cluster.admin import Admin
from cluster.client import Client
from cluster.conditions.definition import read_definition, scope_of
from cluster.conditions.mutes import MuteState
from cluster.conditions.placement import check_place
from cluster.conditions.recipients import sinks_of
from cluster.errors import KittiwakeError, RefusedError
from cluster.helpers.turns import in_turns
from cluster.language.limits import WIDEST_LIMITS
from cluster.messages import Definition
from cluster.messages.documents import Document
from cluster.rules.hints import subscription_hints
from cluster.rules.keys import DeviceKey
from cluster.rules.parser import parse_rule
from cluster.users.names import INTERNAL_USER, owner_of, prefix_of
from cluster.users.permission import EVERYTHING_ALLOWED

CONDITIONS_FRESH_S = 5.0
WARM_HOURS: Final = 1
"""How much of the past a new alarm for silence reads by default. It raises no alarm until it has read all of that."""
TRIALS_MAX: Final = 3
"""Maximum concurrent trials. One more is allowed for an operator, and each restricted user may run one."""
LISTED: Final = (
    *("name", "text", "of", "kind", "user", "state", "reason"),
    *("severity", "revision", "skipped", "skipped_reason", "place"),
)


class _Named(Body):
    name: Name


class _Removed(_Named):
    revision: Name | None = None
    """That of the version which the user has seen."""


class _Draft(_Named):
    text: str
    of: list[Name] = msgspec.field(default_factory=list)
    severity: Name | None = None
    place: Name = "cluster"
    """The stored condition's place, for the check. Saving keeps the place."""


class _Tried(_Draft):
    period_s: Annotated[int, msgspec.Meta(ge=1, le=31 * 86400)] = 7 * 86400


class _Saved(_Draft):
    replace: bool = False
    revision: Name | None = None


class ConditionEditor:
    """`definitions` and `mutes` return those of all users."""

    def __init__(
        self,
        site: Site,
        watch: ClusterWatch,
        changes: Changes,
        definitions: Callable[[], Awaitable[dict[str, Definition]]],
        mutes: Callable[[], Awaitable[MuteState]],
        zones: ConditionZones,
    ) -> None:
        self._zones = zones
        self._config = site.config
        self._watch = watch
        self._changes = changes
        self._definitions = definitions
        self._mutes = mutes
        self._trial_users: dict[Trial, str] = {}
        """The user of each running trial."""
        self._hinting = asyncio.Lock()
        self.routes = {
            "conditions": Route(self._conditions, for_all=True),
            "condition-zones": Route(self._outlines, _Named, for_all=True),
            "condition-check": Route(self._check, _Draft, for_all=True),
            "condition-trial": Route(self._try, _Tried, for_all=True),
            "condition-trial-progress": Route(self._progress, for_all=True),
            "condition-save": Route(self._save, _Saved, for_all=True, changes=True, coordinator_logs=True),
            "condition-remove": Route(self._remove, _Removed, for_all=True, changes=True, coordinator_logs=True),
        }

    async def _conditions(self, caller: Caller, _: Body) -> Document:
        key, permission = ("conditions", caller.scope, self._changes.count), caller.permission
        found = await self._watch.answers.get(key, lambda: self._list_conditions(caller), CONDITIONS_FRESH_S)
        definitions, muting, now_s = await self._definitions(), await self._mutes(), time.time()
        mutable = MuteRights(permission).targets(definitions.values(), {})
        rows = [{name: one[name] for name in LISTED} for one in found if one["kind"] != "shared"]
        async for row in in_turns(rows):
            name = row["name"]
            scope = scope_of(definitions[name].receives) if name in definitions else ""
            row["muted_until_s"] = muting.condition_until(name, scope, now_s)
            row["mutes"] = own_mutes(muting.of_condition(name, now_s), permission)
        await self._zones.refresh()
        # Even in a customer's own condition, the customer in the key gives its other users access.
        *customers, name = caller.users.device_keys(EVERYTHING_ALLOWED)
        return {
            "zones": [(name, one.digest) for name, one in self._zones.visible(permission, is_logged_in=True).items()],
            "conditions": [one | {"may_mute": one["name"] in mutable} for one in rows],
            "may_acknowledge": permission.acknowledges,
            "prefix": f"{prefix_of(permission.user)}/" if permission.defines == "own" else "",
            "warm": f"{WARM_HOURS}h" if self._config.output.all and permission.past_us >= WARM_HOURS * 3600e6 else "",
            "per": str(DeviceKey(tuple(customers), name)),
        }

    async def _outlines(self, caller: Caller, body: _Named) -> Document:
        await self._zones.refresh()
        if (rule := self._zones.visible(caller.permission, is_logged_in=True).get(body.name)) is None:
            raise Forbidden("this user sees no zones of this condition")
        return {"zones": msgspec.Raw((await self._zones.outlines(rule)).json)}

    async def _list_conditions(self, caller: Caller) -> list[Document]:
        async with answer_in_time():
            if caller.session is None:
                return await self._watch.admin().conditions()
            async with caller.connect() as client:
                return [msgspec.structs.asdict(one) for one in await client.conditions()]

    def _definition(self, draft: _Draft) -> Definition:
        return read_definition(draft.name, draft.text, draft.of, self._config.filter_limits)

    async def _check(self, caller: Caller, draft: _Draft) -> Document:
        """Validate a draft, and return the warnings about it, its sinks, and its entry for the configuration file."""
        definition = msgspec.structs.replace(self._definition(draft), severity=draft.severity or "", place=draft.place)
        check_place(definition)
        optional = {"of": list(definition.of), "severity": definition.severity}
        options = {name: value for name, value in optional.items() if value}
        options |= {"place": definition.place} if definition.is_placed else {}
        file = _zone_file(definition)
        written = definition.text.replace(f'"{file}"', "@FILE") if file else definition.text
        entry = options | {"filter": written} if options else written
        section = {"conditions": {definition.name: entry}}
        text = yaml.safe_dump(section, allow_unicode=True, sort_keys=False, width=math.inf)
        async with self._hinting:  # the hints of a large rule take over 100 ms, too long for the event loop
            hints = await asyncio.to_thread(subscription_hints, draft.text)
        return {"hints": hints, "yaml": text} | await self._receiving_sinks(caller, definition)

    async def _receiving_sinks(self, caller: Caller, definition: Definition) -> Document:
        try:
            status = await self._watch.status()
        except KittiwakeError:  # a draft can be checked while the cluster is down
            return {"sinks": [], "has_sink": None}
        rows = {name: row for name, row in status.get("sinks", {}).items() if row["state"] != "disabled"}
        sinks, filters = [], {name: row["filter"] for name, row in rows.items() if "filter" in row}
        for name, is_certain in sinks_of(definition, filters).items():
            row = rows[name]
            # A sink with another user's login gets only what that user may receive, and may be another tenant's.
            is_ours = owner_of(row["client_id"]) in (INTERNAL_USER, caller.permission.user)
            if is_ours or caller.is_operator:
                is_certain = is_certain and is_ours
                sinks.append({"name": name, "kind": row["kind"], "state": row["state"], "certain": is_certain})
        is_unknown = not sinks and len(filters) < len(rows)
        has_sink = None if is_unknown else bool(sinks)  # a sink reports its filter once it has started
        return {"sinks": sinks if caller.is_operator else [], "has_sink": has_sink}

    async def _try(self, caller: Caller, draft: _Tried) -> Document:
        permission = caller.permission
        permission.check_past(0)
        definition = await self._with_zones(caller, self._definition(draft))
        trial = Trial(definition, min(draft.period_s, permission.past_us / 1e6), self._config.folding)
        has_own_trial = not caller.is_operator and permission.user in self._trial_users.values()
        if has_own_trial or len(self._trial_users) >= TRIALS_MAX + caller.is_operator:
            raise Unavailable("other trials are running; try again in a few seconds")
        self._trial_users[trial] = permission.user
        try:
            return await trial.run(caller.connect())
        finally:
            del self._trial_users[trial]

    async def _with_zones(self, caller: Caller, draft: Definition) -> Definition:
        """Give a draft the zones whose digest it has, from a condition whose zones the caller may see."""
        if draft.zones or not (file := _zone_file(draft)):
            return draft
        await self._zones.refresh()
        for rule in self._zones.visible(caller.permission, is_logged_in=True).values():
            if rule.file == file:
                return msgspec.structs.replace(draft, zones=(await self._zones.file_of(rule)).packed)
        raise Forbidden("no condition of yours has these zones; define one with `kittiwake condition define`")

    async def _progress(self, caller: Caller, _: Body) -> Document:
        own = [trial for trial, user in self._trial_users.items() if user == caller.permission.user]
        return own[-1].progress() if own else {"share": 0}

    async def _save(self, caller: Caller, draft: _Saved) -> Document:
        self._definition(draft)  # the coordinator's refusal would lack the position of the error
        options: Document = {"replace": draft.replace, "severity": draft.severity, "if_revision": draft.revision}
        try:
            async with self._changes.applying(), self._definer(caller) as definer:
                saved = await definer.define(draft.name, draft.text, of=draft.of, **options)
        except RefusedError as error:
            for one in (await self._conditions(caller, draft))["conditions"] if error.code == "changed" else ():
                if one["name"] == draft.name:
                    return {"changed": one}
            raise
        warning = saved.get("warning") if isinstance(saved, dict) else saved.warning
        return {"warning": warning} if warning else {}

    async def _remove(self, caller: Caller, body: _Removed) -> Document:
        if body.revision is not None:
            present = {one["name"]: one["revision"] for one in await self._list_conditions(caller)}
            if present.get(body.name) != body.revision:
                raise RefusedError(f"{body.name!r} was changed or removed since you opened it", code="changed")
        async with self._changes.applying(), self._definer(caller) as definer:
            await definer.undefine(body.name)
        return {}

    def _definer(self, caller: Caller) -> contextlib.AbstractAsyncContextManager[Admin | Client]:
        return contextlib.nullcontext(self._watch.admin()) if caller.session is None else caller.connect()


def _zone_file(definition: Definition) -> str:
    """Return the digest in a condition's `in_zone`, or ""."""
    test = parse_rule(definition.rule, WIDEST_LIMITS).zone_test
    return test.digest if test else ""

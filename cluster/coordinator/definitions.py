"""The list of defined conditions and its access control. `conditions.py` runs the conditions.

A condition's *kind* says where it comes from: `configured` from the configuration, `defined` from a request, and
`shared` from subscriptions that share a rule. `receives` is its owner's permission to receive, which limits its input.
Its *revision* identifies its definition, and detects concurrent edits. Its *generation* changes only when it must start
again with empty state. The *version* counts the changes of the whole list.
"""

from msgspec.structs import replace

from cluster.conditions.asking import accepted_tree
from cluster.conditions.chains import check_sources
from cluster.conditions.definition import AREAS_TOTAL_BYTES, UNRESTRICTED, area_bytes, with_zones
from cluster.conditions.placement import check_place
from cluster.config import Config
from cluster.coordinator.divisions import parts_after
from cluster.coordinator.mutes import end_orphaned_mutes
from cluster.coordinator.stored_state import StoredState
from cluster.errors import NotPermittedError, RefusedError
from cluster.language.inputs import tree_inputs
from cluster.language.limits import WIDEST_LIMITS
from cluster.messages import ConditionReport, Definition
from cluster.messages.conditions import ConditionState, PartReport
from cluster.quota import may_take
from cluster.rules.carrying import can_carry
from cluster.rules.cost import FREE, CostAccount, cost_of_text
from cluster.rules.expression import is_stateful
from cluster.rules.needs import value_needs
from cluster.rules.parser import parse_rule
from cluster.users.document import UsersDocument, decode
from cluster.users.permission import EVERYTHING_ALLOWED, Permission, permission_in
from cluster.wire.results import EXPIRED, SHARED_PREFIX

_KEPT_NAMES = (
    "the zones of the condition {!r} keep their names, which are not the usual ones for its file; "
    "to choose the property, write @FILE#PROPERTY"
)


class DefinitionList:
    """Edits the persisted condition list, and increments its version with each change."""

    def __init__(self, stored: StoredState, config: Config) -> None:
        self._stored = stored
        self.config = config
        self._users_version, self._users = 0, UsersDocument()  # a cache of the decoded user list
        self.by_name = stored.conditions

    def define(
        self,
        wanted: Definition,
        *,
        replaces: bool,
        severity: str | None = None,
        if_revision: str | None = None,
        place: str | None = None,
    ) -> None:
        """Add or edit a condition. A `severity` or `place` of None keeps the present one. Raises RefusedError."""
        permission = self._require_permission(wanted)
        if wanted.kind != "shared":
            permission.check_defines(wanted.name)
            users = self._users_document()
            is_guest = users is not None and wanted.user not in users.users  # logged in by a token or a hook
            wanted = replace(wanted, receives=permission.receives, role=wanted.role if is_guest else "")
        former = self.by_name.get(wanted.name)
        wanted = with_zones(wanted, former)
        if severity is None:
            severity = "" if former is None else former.severity
        wanted = replace(wanted, severity=severity, place=place or (former or wanted).place)
        check_place(wanted)
        # A request that is repeated after a failover finds its own revision.
        if if_revision is not None and (former is None or former.revision not in (if_revision, wanted.revision)):
            raise RefusedError(f"{wanted.name!r} was changed or removed since you read it", code="changed")
        if former is not None and wanted.kind != "shared" and wanted.user and permission.defines == "all":
            wanted = _with_owner(wanted, former)
        # Repeating a definition changes nothing, except that it restarts a stopped condition.
        if former is not None and _is_same(former, wanted) and former.severity == severity:
            if former.is_stopped:
                self._edit(former if former.kind == "configured" else wanted)
            return
        if former is None:
            self._check_limit(permission)
        else:
            _check_not_configured(former)
            if not replaces:
                how = _difference(former, wanted)
                raise RefusedError(f"{wanted.name!r} is already defined, {how}; replace or remove it", code="exists")
        self._check_steps(wanted)
        self._check_areas(wanted)
        check_sources(wanted, {one.name: one for one in self.by_name.values() if _may_read(permission, one)})
        if wanted.of:
            check_sources(wanted, self.by_name)  # a cycle may include conditions that the user cannot read
        if permission.identity and wanted.user == permission.user:
            self._stored.definers.setdefault(permission.user, permission.identity)
        self._edit(wanted)

    def remove(self, asked: Definition) -> list[Definition]:
        """Remove the named condition, and return it in a list (empty if it did not exist). Raises RefusedError."""
        self._require_permission(asked).check_defines(asked.name)
        former = self.by_name.get(asked.name)
        if former is None:
            return []
        _check_not_configured(former)
        dependents = sorted(one.name for one in self.by_name.values() if asked.name in one.of)
        if dependents:
            reason = f"the results of {asked.name!r} are used by {', '.join(map(repr, dependents))}; remove those first"
            raise RefusedError(reason, code="in_use")
        self.discard(asked.name)
        return [former]

    def check_retirement(self, asked: Definition) -> None:
        """Raise RefusedError if the user may not delete a device's rule state.

        The deletion applies to the condition `asked.name`, or to all rules if that name is empty.
        """
        permission = self._require_permission(asked)
        if not asked.name or asked.name.startswith(SHARED_PREFIX):
            if permission.defines != "all":
                reason = "permission: retiring a device in other users' rules needs a role with 'define: all'"
                raise RefusedError(reason, code=NotPermittedError.code)
        else:
            permission.check_defines(asked.name)
        if asked.name and asked.name not in self.by_name:
            raise RefusedError(f"there is no condition {asked.name!r}", code="unknown")

    def listed(self, asked: Definition) -> list[Definition]:
        """Return the user's own conditions sorted by name, or all conditions if the user may change all."""
        permission = self._require_permission(asked)
        known = sorted(self.by_name.values(), key=lambda one: one.name)
        return [replace(one, zones=b"") for one in known if permission.defines == "all" or one.user == permission.user]

    def _require_permission(self, asked: Definition) -> Permission:
        permission = self._permission(asked)
        if permission is None:
            raise RefusedError("permission: this user has been disabled or removed", code=NotPermittedError.code)
        return permission

    def _check_limit(self, permission: Permission) -> None:
        cluster_limit, user, user_limit = self.config.folding.conditions, permission.user, permission.limits.conditions
        held = sum(one.user == user for one in self.by_name.values())
        if not may_take(user, limit=cluster_limit, used=len(self.by_name), held=held):
            reason = (
                f"the cluster has {cluster_limit} conditions and shared rules, as many as folding.conditions allows"
            )
            raise RefusedError(reason, code="too_many", limit=cluster_limit)
        if user_limit is not None and held >= user_limit:
            reason = f"user {user!r} has {user_limit} conditions and shared rules, as many as its role allows"
            raise RefusedError(reason, code="too_many", limit=user_limit)

    def _check_areas(self, wanted: Definition) -> None:
        others = [one for one in self.by_name.values() if one.name != wanted.name]
        size, used = area_bytes(wanted), sum(map(area_bytes, others))
        held = sum(area_bytes(one) for one in others if one.user == wanted.user)
        if size and not may_take(wanted.user, size, limit=AREAS_TOTAL_BYTES, used=used, held=held):
            reason = f"the zones and areas of all conditions would take more than {AREAS_TOTAL_BYTES:,} bytes"
            raise RefusedError(f"{reason}: simplify them", code="too_many", limit=AREAS_TOTAL_BYTES)

    def _check_steps(self, wanted: Definition) -> None:
        """Refuse a condition that makes the expressions of its owner's conditions too expensive."""
        if (cost := cost_of_text(wanted.filter, wanted.rule)) == FREE:
            return
        own = {one.name: cost_of_text(one.filter, one.rule) for one in self.by_name.values() if one.user == wanted.user}
        account = CostAccount(self.config.client_limits)
        for one in own.values():
            account.count(one, 1)
        changes, is_restricted = [(own.get(wanted.name, FREE), cost)], wanted.receives != UNRESTRICTED
        if refusal := account.refusal(changes, "conditions and shared rules", is_restricted=is_restricted):
            raise RefusedError(refusal[0], code="too_many", limit=refusal[1])

    def configure(self) -> list[str]:
        """Synchronise the list with the configuration, and return notices. Unchanged conditions keep their state."""
        end_orphaned_mutes(self._stored)  # releases up to 0.26 kept them
        notices = []
        for former in list(self.by_name.values()):
            if former.kind == "configured" and former.name not in self.config.conditions:
                self.discard(former.name)
        for name in self.config.conditions:
            wanted, known = self.config.definition(name), self.by_name.get(name)
            if known is not None and wanted.zones and known.zones not in (b"", wanted.zones):
                usual, wanted = wanted, self.config.definition(name, known.zones)
                if wanted.zones != usual.zones:
                    notices.append(_KEPT_NAMES.format(name))
            if known is None or known.is_stopped or self._could_reveal(known, wanted):
                self._new_generation(wanted)
            elif (known.kind, known.revision) != (wanted.kind, wanted.revision):
                self._edit(wanted)
        return notices

    def _could_reveal(self, former: Definition, wanted: Definition) -> bool:
        """Return whether an edge must discard a condition's state, because it may come from private input.

        The uplink checks all results of a generation by its latest definition (`uplink/privacy/results.py`).
        """
        if not self.config.valid.forwarded:
            return False
        if (former.filter, former.of) != (wanted.filter, wanted.of) and (
            wanted.of or wanted.name in self.config.folding.private
        ):
            return True
        return not _attributes_read(former) <= _attributes_read(wanted)

    def follow_users(self) -> None:
        """Edit, pause or remove each condition whose owner's permissions have changed."""
        definers, self._stored.definers = self._stored.definers, {}
        for condition in [each for each in self.by_name.values() if each.user and each.kind == "defined"]:
            permission = self._permission(condition)
            users = self._users_document()
            identity = definers.get(condition.user, "")  # tells the definer from a later user with the same name
            if users is not None and users.has_removed(condition.user, identity):
                self.discard(condition.name)
                continue
            if identity := identity or ("" if permission is None else permission.identity):
                self._stored.definers[condition.user] = identity
            if permission is None or not permission.may_define(condition.name) or permission.receives == "none":
                if condition.state != "paused":
                    self._pause(condition)
            elif condition.state == "paused" or condition.receives != permission.receives:
                self._edit(replace(condition, receives=permission.receives))

    def _pause(self, condition: Definition) -> None:
        reason = f"user {condition.user!r} is disabled, or its role does not allow this"
        rule = parse_rule(condition.rule, WIDEST_LIMITS)
        if condition.has_state and can_carry(rule, rule):
            first_receives = condition.first_receives or condition.receives
            self._put(replace(condition, state="paused", reason=reason, first_receives=first_receives))
        else:
            self._new_generation(condition, "paused", reason)

    def reported(self, report: ConditionReport) -> None:
        """Update a condition's state from a connection point's report."""
        condition = self.by_name.get(report.name)
        if condition is None or condition.generation != report.generation:
            return
        is_needed = condition.kind != "defined" or any(condition.name in other.of for other in self.by_name.values())
        if report.outcome == "failed" and report.reason == EXPIRED["reason"] and not is_needed:
            self.discard(condition.name)
        elif report.outcome != "running" and condition.state == "paused":
            self._new_generation(condition, "paused", condition.reason)
        elif report.outcome == "failed":
            self._new_generation(condition, "failed", report.reason)
        elif report.outcome == "lost":
            self._new_generation(condition)
        elif condition.state == "starting":
            self._put(replace(condition, state="running"))

    def divided(self, report: PartReport) -> None:
        """Update a condition's parts from a connection point's report."""
        condition = self.by_name.get(report.name)
        if condition is not None and condition.generation == report.generation:
            parts = parts_after(condition.parts, report)
            if parts != condition.parts:
                self._put(replace(condition, parts=parts))

    def discard(self, name: str) -> None:
        """Remove a condition and end its mutes, without checking permissions or dependents."""
        del self.by_name[name]
        end_orphaned_mutes(self._stored)
        self._stored.conditions_version += 1

    def _edit(self, wanted: Definition) -> None:
        """Store a definition. A running condition keeps its generation, and so its state, if that state still fits."""
        former = self.by_name.get(wanted.name)
        if former is None or not former.has_state or not _keeps_state(former, wanted):
            self._new_generation(wanted)
            return
        edited = replace(wanted, generation=former.generation, restarted=former.restarted, parts=former.parts)
        self._put(replace(edited, state="running", reason="", first_receives=former.first_receives or former.receives))

    def _new_generation(self, definition: Definition, state: ConditionState = "starting", reason: str = "") -> None:
        """Store a condition under a new generation, which discards its previous state and results."""
        former = self.by_name.get(definition.name)
        restarted = former is not None and (former.restarted or former.has_state)
        generation = self._stored.conditions_version + 1
        definition = replace(definition, parts=(), first_receives="")
        self._put(replace(definition, generation=generation, restarted=restarted, state=state, reason=reason))

    def _put(self, definition: Definition) -> None:
        self.by_name[definition.name] = definition
        self._stored.conditions_version += 1

    def _users_document(self) -> UsersDocument | None:
        """Return the decoded user list, or None if authentication is off."""
        users = self._stored.users
        if users is None or not users.document:
            return None
        if self._users_version != users.version:
            self._users_version, self._users = users.version, decode(users.document)
        return self._users

    def _permission(self, definition: Definition) -> Permission | None:
        """Return the current permission of the definition's owner, or None if the owner is disabled or removed.

        Users authenticated by a token or hook are not in the user list. They keep the role they had when they defined
        the condition.
        """
        users = self._users_document()
        if users is None or not definition.user:
            return EVERYTHING_ALLOWED
        entry = users.users.get(definition.user)
        if entry is not None:
            role = "" if entry.disabled else entry.role
        else:
            role = definition.role if users.has_guests else ""
        return permission_in(users, definition.user, role) if role in users.roles else None


def _is_same(one: Definition, other: Definition) -> bool:
    return (one.text, one.of, one.receives, one.place) == (other.text, other.of, other.receives, other.place)


def _difference(former: Definition, wanted: Definition) -> str:
    """Describe how an existing condition differs from the requested one, for a refusal."""
    if _is_same(former, wanted):
        return "with another severity"
    how = "under another permission" if former.receives != wanted.receives else f"as {former.text!r}"
    return how if former.place == wanted.place else f"{how} with the place {former.place!r}"


def _keeps_state(former: Definition, wanted: Definition) -> bool:
    if _is_same(former, wanted):
        return True
    old, new = (parse_rule(one.rule, WIDEST_LIMITS) for one in (former, wanted))
    # `since` and a new `warm` ask for the stored publications, and so does a `warm` that may find more than the state
    # has. Only `silent` keeps the newest reading of every key.
    is_warm = wanted.past.startswith("warm") and (wanted.past, wanted.filter) == (former.past, former.filter)
    state_replaces_replay = is_warm and old.silent and not is_stateful(new.when, new.until)
    if wanted.past and not state_replaces_replay:
        return False
    return bool(former.of) == bool(wanted.of) and can_carry(old, new)


def _attributes_read(condition: Definition) -> frozenset[str]:
    return tree_inputs(accepted_tree(condition.filter)).union(value_needs(parse_rule(condition.rule, WIDEST_LIMITS)))


def _with_owner(wanted: Definition, former: Definition) -> Definition:
    """Return an operator's edit with its owner, so that the condition is not removed with the operator's login.

    The owner stays if its permission can run the edit. Otherwise an unrestricted condition passes to the cluster.
    """
    if former.receives == wanted.receives and former.state != "paused":
        return replace(wanted, user=former.user, role=former.role)
    return replace(wanted, user="", role="") if wanted.receives == UNRESTRICTED else wanted


def _may_read(permission: Permission, source: Definition) -> bool:
    """Return whether a user may read a condition's results, which requires read access to all of its input."""
    return permission.receives in (UNRESTRICTED, source.receives)


def _check_not_configured(definition: Definition) -> None:
    if definition.kind == "configured":
        reason = f"{definition.name!r} is defined in the cluster's configuration; change or remove it there"
        raise RefusedError(reason, code="configured")

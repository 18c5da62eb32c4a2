"""What one user may publish and receive.

Receiving: the permission and each subscription become one filter. They are joined as trees, under one `and` that is
asked for *true*, so nothing that a subscription says can widen it.

Publishing: see `publishing_rights.py`.

Results of conditions: a user with a filter as its permission gets those of conditions that see exactly what it may
receive, and those that `result_grants.py` describes.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from cluster.conditions.definition import scope_of
from cluster.errors import FilterError, FilterNotPermittedError, NotPermittedError, RefusedError
from cluster.language.encoding import encode_normal
from cluster.language.holds import normal_matches
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits
from cluster.language.normal import NOTHING, NormalForm, conjunctions_naming
from cluster.language.normalise import normal_form
from cluster.language.printer import literal_text, text_of
from cluster.language.tree import EVERYTHING, Tree, all_of, any_of, attributes_of, comparison
from cluster.mqtt.payloads import PayloadReader
from cluster.users.document import UNLIMITED, Role
from cluster.users.publishing_rights import EVERYWHERE, MALFORMED, PublishingRights, decode_values
from cluster.users.result_grants import NOTICES, ResultGrants, unrestricted_grants, with_condition
from cluster.users.template import ALL, NONE, USER, filled, filled_value, tree_of
from cluster.wire.results import NAME_ATTRIBUTE, SCOPE_ATTRIBUTE, SHARED_ATTRIBUTE

_NOWHERE: Final[NormalForm] = ()
_WITHOUT_RULES: Final = PayloadReader()

_encode = msgspec.msgpack.Encoder().encode


class Permission:
    """The permission of one user. Equal ones allow the same to the same user.

    user, role:            "" where there are no users.
    limits:                of the role.
    receives, publishes:   `all`, `none` or a filter's text, for people.
    defines:               which conditions the user may define: `none`, `own` or `all`.
    names_conditions:      the role's `receive` asks for the attribute `condition`.
    results:               which results of conditions it grants.
    unrestricted_receive:  the user may receive everything.
    unrestricted_publish:  the user may publish everything, and nothing is written into it.
    """

    __slots__ = (
        *("_given", "_receive", "_receive_tree", "_rights", "limits", "publishes", "receives", "role"),
        *("_scope", "defines", "names_conditions", "results"),
        *("unrestricted_publish", "unrestricted_receive", "user"),
    )

    def __init__(self, user: str, role: str, given: Role) -> None:
        """given: the role, which was checked when its file was read."""
        self.user = user
        self.role = role
        self.limits = given.limits
        self._given = _encode(given)  # in which 1 and true differ, as they do not to Python
        self._receive_tree, self._receive, self.receives = _of_user(given.receive, user)
        _, publish, self.publishes = _of_user(given.publish, user)
        values = {name: filled_value(value, user) for name, value in given.set.items()}
        self._rights = PublishingRights(user, publish, self.publishes, values)
        self.defines = given.define
        self._scope = scope_of(self.receives)
        self.names_conditions = bool(conjunctions_naming(self._receive, NAME_ATTRIBUTE))
        self.results = ResultGrants(self._receive, self.receives)
        self.unrestricted_receive = self._receive == EVERYWHERE
        self.unrestricted_publish = publish == EVERYWHERE and not values

    def filter_limits(self, limits: FilterLimits) -> FilterLimits:
        """Return the cluster's limits for a filter, lowered to those of the role."""
        if self.limits.conjunctions is not None and self.limits.conjunctions < limits.conjunctions:
            return msgspec.structs.replace(limits, conjunctions=self.limits.conjunctions)
        return limits

    def joined(self, tree: Tree | None, limits: FilterLimits) -> NormalForm:
        """Return the normal form of what a subscription gets: what both its filter and the permission let through.

        tree: of a filter within its limits; None for all that the user may receive.
        Raises: FilterError, which names the permission if the filter alone would do.
        """
        wanted = EVERYTHING if tree is None else tree
        limits = self.filter_limits(limits)
        if self.unrestricted_receive:
            return normal_form(wanted, limits)
        if self._receive_tree is None:
            raise FilterNotPermittedError("never true: this user receives nothing")
        permitted = self._receive_tree
        asks_for_results = NAME_ATTRIBUTE in attributes_of(wanted)
        if self.defines != NONE and asks_for_results:
            permitted = any_of((permitted, comparison(SCOPE_ATTRIBUTE, "==", self._scope)))
        try:
            form = normal_form(all_of((permitted, wanted)), limits)
        except FilterError as error:
            if error.limit is None:
                raise FilterNotPermittedError(f"never true: this user receives only {self.receives}") from error
            raise FilterError(f"{error.reason}, together with this user's permission", limit=error.limit) from error
        if asks_for_results and self.results.form:
            with suppress(FilterError):  # a filter that only just fits the limits does without the notices
                return normal_form(all_of((any_of((permitted, NOTICES)), wanted)), limits)
        return form

    def admits(self, payload: bytes) -> bool:
        """Tell whether the user may receive this publication."""
        if self.unrestricted_receive:
            return True
        try:
            values = decode_values(payload)
        except MALFORMED:
            return False
        if SCOPE_ATTRIBUTE not in values:
            return normal_matches(self._receive, values)
        if values[SCOPE_ATTRIBUTE] == self._scope:
            return True
        return SHARED_ATTRIBUTE not in values and normal_matches(self.results.form, values)

    def result_grant(self) -> tuple[str, bytes] | None:
        """Return the scope whose results the user gets, and the normal form of other granted ones; None for all."""
        return None if self.unrestricted_receive else (self._scope, encode_normal(self.results.form or NOTHING))

    def may_define(self, name: str) -> bool:
        """Tell whether the user may define, replace and remove the condition of this name."""
        return self.defines == ALL or (self.defines == "own" and name.startswith(f"{self.user}/"))

    def check_defines(self, name: str) -> None:
        """Raise RefusedError unless the user may define the condition of this name."""
        if not self.may_define(name):
            which = f"only conditions named '{self.user}/...'" if self.defines == "own" else "no conditions"
            raise RefusedError(f"permission: this user defines {which}", code=NotPermittedError.code)

    def published(self, payload: bytes, payloads: PayloadReader = _WITHOUT_RULES, *, is_mqtt: bool = False) -> bytes:
        """Return a publication of the user as others get it, with what the role sets.

        Other values stay as they are to the byte. Some malformed publications pass, which the matchers refuse.

        Args:
            payloads: Has the cluster's payload rules and the limits of a publication.
            is_mqtt: The broker has made the publication of an MQTT message. No other may carry a payload.

        Raises:
            NotPermittedError: The role does not allow it.
        """
        return payload if self.unrestricted_publish else self._rights.published(payload, payloads, is_mqtt=is_mqtt)

    def replacing_key(self, key: str, *, is_mqtt: bool) -> str:
        """Return the replacing key that is used in place of a client's, so that it takes no other user's topic.

        Where the role sets the topic, that is the key of all that is retained by MQTT. Where it sets or restricts the
        topic, a key of the SDK that is none of the user's topics becomes `#USER/KEY`.
        """
        return self._rights.key(key, is_mqtt=is_mqtt)

    def may_replace(self, payload: bytes) -> bool:
        """Return whether this publication, as others get it, could be one of the user's."""
        return self.unrestricted_publish or self._rights.may_replace(payload)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Permission):
            return NotImplemented
        return (self.user, self.role, self._given) == (other.user, other.role, other._given)

    def __hash__(self) -> int:
        return hash((self.user, self.role))

    def __repr__(self) -> str:
        return f"Permission({self.user!r}, {self.role!r}, receives {self.receives}, publishes {self.publishes})"


def role_warnings(roles: Mapping[str, Role]) -> list[str]:
    """Return a warning for each role that grants a condition's results without its restriction of readings."""
    warnings = []
    for name, role in roles.items():
        # The placeholder stays in the names of conditions, which are then each user's own.
        granted = [one for one in unrestricted_grants(_of_user(role.receive, USER)[1]) if USER not in one]
        if granted:
            first = literal_text(granted[0])
            warnings.append(
                f"roles.{name}.receive grants ALL results of {', '.join(map(literal_text, granted))}, also those of "
                f"readings that the role may not see. To restrict them: {with_condition(first)}. If "
                f"that is intended: (condition == {first} and exists {SCOPE_ATTRIBUTE})"
            )
    return warnings


def _of_user(text: str, user: str) -> tuple[Tree | None, NormalForm, str]:
    """Return the tree, normal form and text of a role's filter for one user; None and no conjunction for nothing."""
    template = tree_of(text)
    if template is None:
        return None, _NOWHERE, NONE
    tree = filled(template, user)
    try:
        form = normal_form(tree, DEFAULT_LIMITS)
    except FilterError:
        return None, _NOWHERE, NONE  # it is true for other names alone
    return tree, form, ALL if form == EVERYWHERE else text_of(tree)


EVERYTHING_ALLOWED: Final = Permission("", "", Role(publish=ALL, receive=ALL, limits=UNLIMITED, define="all"))
"""Of everybody where there are no users."""

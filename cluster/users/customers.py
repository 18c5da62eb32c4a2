"""Derives from the roles which attributes name a customer, because two customers may give a device the same name.

An attribute names a customer if a role's `receive` compares it with `{user}` or `{user.NAME}`, or if two roles each
require another text in it.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import chain
from typing import Final, NamedTuple

from cluster.config import Config
from cluster.language.inputs import atom_inputs
from cluster.language.normal import NormalForm, OneOf, Pattern
from cluster.payloads.device_messages import OTHER_NAMES
from cluster.users.document import Role
from cluster.users.permission import Permission
from cluster.users.template import CLIENT, USER, attributes_in, filter_of_user, unfilled
from cluster.wire.results import reserved_names

CUSTOMERS_MAX: Final = 7
"""With the device's own name, these fill a rule's key."""


class _Tests(NamedTuple):
    """The attributes that a role's `receive` filter tests."""

    personal: set[str]  # those that it compares with a placeholder
    required: dict[str, object]  # those that must have one value


def customer_attributes(roles: Iterable[Role]) -> tuple[str, ...]:
    found: set[str] = set()
    texts: defaultdict[str, set[str]] = defaultdict(set)
    for role in roles:
        personal, required = _tests_of(role.receive)
        found |= personal
        for name, value in required.items():
            if isinstance(value, str):
                texts[name].add(value)
    found.update(name for name, values in texts.items() if len(values) > 1)
    return tuple(sorted(found.difference(OTHER_NAMES, reserved_names(""))))


def device_keys_for(config: Config, customers: Sequence[str], permission: Permission) -> tuple[str, ...]:
    """Return the attributes that distinguish the devices whose readings a user may receive.

    A user who receives only one customer's readings needs no attribute for the customer.
    """
    keys = config.device_keys
    if isinstance(config.device_key, tuple):
        return keys  # a list is the operator's whole answer
    needless = {*keys, config.web.readings.quantity, *_required_values(permission.receive_form)}
    return (*[name for name in customers if name not in needless][:CUSTOMERS_MAX], *keys)


@lru_cache(maxsize=4096)
def _tests_of(receive: str) -> _Tests:
    _, form, _ = filter_of_user(receive, USER, CLIENT, unfilled(receive))
    personal = set()
    for atom in chain(*form):
        if isinstance(atom, OneOf | Pattern) and atom_inputs(atom) == {atom.attribute}:
            values = atom.values if isinstance(atom, OneOf) else (atom.text,)
            if attributes_in(values) or any(USER in str(value) for value in values):
                personal.add(atom.attribute)
    return _Tests(personal, _required_values(form))


def _required_values(form: NormalForm) -> dict[str, object]:
    """Return the attributes for which a filter allows only one value."""
    if not form:
        return {}
    common = set(form[0]).intersection(*form[1:])
    return {
        atom.attribute: atom.values[0]
        for atom in common
        if isinstance(atom, OneOf) and not atom.negated and len(atom.values) == 1
        if atom_inputs(atom) == {atom.attribute}
    }

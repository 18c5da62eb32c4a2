"""Decide which results of named rules a user may receive.

Named rules that the cluster runs are called conditions. The decision follows from the role's `receive` filter.

A result derives from many readings, so matching the filter is not enough: a city-wide mean may carry the district of
its last reading. A conjunction of the filter grants a matching result in two cases:

    by name   It tests `condition` with `==`, `in` or `starts_with`. Other tests, such as `condition != 'faulty'`, are
              assumed to refer to an ordinary attribute of readings.
    by key    The condition keeps separate state for every attribute that the conjunction tests. All readings behind
              the result then share the result's values for these attributes, so each of them is granted.

The key attributes travel in the result (`PER_ATTRIBUTE`), because the definition may be replaced while the result is
queued. A user who may receive a condition's results also receives its `restarted` and `ended` notices, or would keep
trusting an alarm that the cluster has discarded. `ResultWriter` makes an exception for the conditions of users who are
restricted by the same attribute.
"""

from collections.abc import Mapping
from typing import Final

from cluster.conditions.definition import per_attributes, scope_of
from cluster.language.holds import conjunction_holds
from cluster.language.inputs import atom_inputs, conjunctions_naming, terms_in
from cluster.language.normal import (
    ABSENT,
    NULL,
    AnyAtom,
    Conjunction,
    GeoAtom,
    Kinds,
    NormalForm,
    OneOf,
    Pattern,
)
from cluster.language.printer import literal_text, name_text
from cluster.language.tree import all_of, kind_test, member_of
from cluster.messages import Definition
from cluster.users.template import CLIENT, USER, attributes_in, filter_of_user, unfilled
from cluster.wire.results import (
    NAME_ATTRIBUTE,
    PER_ATTRIBUTE,
    PER_SEPARATOR,
    SCOPE_ATTRIBUTE,
    STATE_NOTICES,
    per_text,
    reserved_names,
)

NOTICES: Final = all_of((member_of("what", STATE_NOTICES), kind_test(SCOPE_ATTRIBUTE, "string")))
"""Matches the notices that a condition has restarted or ended. They lack the attributes that roles test."""
NAMED_MAX: Final = 3
"""Maximum number of conditions explained in one warning."""

_RESERVED: Final = reserved_names("")
_IS_NOTICE: Final = OneOf("what", STATE_NOTICES)


class ResultGrants:
    """Determines which results of named rules (conditions) a user with a given `receive` filter may see."""

    __slots__ = ("_by_key", "_by_name", "_receives", "form", "names_conditions", "scope")

    def __init__(self, receive: NormalForm, receives: str) -> None:
        self._receives = receives
        self.scope = scope_of(receives)  # the id of the receive filter, which marks results computed under it
        self.names_conditions = bool(conjunctions_naming(receive, NAME_ATTRIBUTE))
        """Whether the filter tests the attribute `condition`."""
        self._by_name = [atoms for atoms in receive if any(map(_grants_by_name, atoms))]
        self._by_key = [atoms for atoms in receive if _can_be_key(atoms)]
        # Each grant becomes two conjunctions: one for the results, and one for the notices of the same conditions.
        form: list[Conjunction] = []
        for atoms in self._by_name:
            form += [atoms, (*(atom for atom in atoms if atom_inputs(atom) <= _RESERVED), _IS_NOTICE)]
        for atoms in self._by_key:
            proof = [Pattern(PER_ATTRIBUTE, "contains", per_text(name)) for name in sorted(atom_inputs(*atoms))]
            form += [(*atoms, *proof), (*proof, _IS_NOTICE)]
        self.form: NormalForm = tuple(form)
        """Matches exactly the results that the user may see. It is not normalised, so it cannot be indexed."""

    def covers(self, definition: Definition) -> bool:
        if definition.receives == self._receives:
            return True
        per = per_attributes(definition)
        return any(atom_inputs(*atoms) <= per for atoms in self._by_key) or any(
            conjunction_holds(tuple(_on_name(atoms)), {NAME_ATTRIBUTE: definition.name}) for atoms in self._by_name
        )

    def warning(self, form: NormalForm, definitions: Mapping[str, Definition]) -> str:
        """Return a warning if a subscription asks for rule results that the user may not receive, otherwise "".

        The warning names only conditions that the subscription's normal form `form` names itself.
        """
        names = asked_names(form)
        withheld = [definitions[name] for name in names if name in definitions and not self.covers(definitions[name])]
        if withheld:
            more = [f"The same holds for {len(withheld) - NAMED_MAX} more."] if len(withheld) > NAMED_MAX else []
            return " ".join([*map(self._explained, withheld[:NAMED_MAX]), *more])
        if names or not definitions or not conjunctions_naming(form, NAME_ATTRIBUTE):
            return ""
        if any(map(self.covers, definitions.values())):
            return ""
        return (
            f"This user gets the results of no condition, as it receives only {self._receives}. A condition needs the "
            "attributes that the role tests in its `per`, or the role has to name the condition."
        )

    def _explained(self, definition: Definition) -> str:
        name, remedies = literal_text(definition.name), []
        if self._by_key and not definition.of and not definition.rule.startswith("every "):
            lacking = min((atom_inputs(*atoms) - per_attributes(definition) for atoms in self._by_key), key=len)
            remedies.append(f"add {', '.join(map(name_text, sorted(lacking)))} to the condition's `per`")
        example = with_condition(name, "RESTRICTION" if self._by_name else self._receives)
        remedies.append(f"name in the role each condition that it is to get, as in receive: {example}")
        return (
            f"This user gets no results of the condition {name}: they may derive from readings outside of "
            f"{self._receives}. To change that, {', or '.join(remedies)}."
        )


def with_condition(name: str, restriction: str = "RESTRICTION") -> str:
    """Return an example `receive` filter that grants the results of one condition. `name` is a quoted literal."""
    return f"({restriction}) and (missing condition or condition == {name})"


def asked_names(form: NormalForm) -> list[str]:
    """Return the names of the conditions whose results a normalised filter asks for with `==` or `in`."""
    atoms = (atom for atoms in form for atom in _on_name(atoms) if isinstance(atom, OneOf) and not atom.negated)
    return list(dict.fromkeys(value for atom in atoms for value in atom.values if isinstance(value, str)))


def grant_error(receive: str) -> str:
    """Return why a role's `receive` filter would reveal other users' results by accident, or "" if it would not."""
    _, form, _ = filter_of_user(receive, USER, CLIENT, unfilled(receive))
    # A name with a placeholder is each user's own, and one that starts with `$` is no condition over readings.
    names = (one for one in _unrestricted_grants(form) if not (USER in one or attributes_in([one]) or one[:1] == "$"))
    granted = list(map(literal_text, names))
    if not granted:
        return ""
    return (
        f"it would grant all results of {', '.join(granted)}, also those of readings that the role may not see. To "
        f"restrict them, write {with_condition(granted[0])}. To grant all, write "
        f"(condition == {granted[0]} and exists {SCOPE_ATTRIBUTE})"
    )


def _unrestricted_grants(receive: NormalForm) -> list[str]:
    """Return the rules for which a restricted role can see all results, as names or name prefixes.

    A role is restricted if it may see only some readings. A test of `condition_scope` in the same conjunction marks the
    grant as intentional.
    """
    by_name = [atoms for atoms in receive if any(map(_grants_by_name, atoms))]
    restrictions = [atom_inputs(*atoms) - _RESERVED for atoms in receive if atoms not in by_name]
    granted: list[str] = []
    for atoms in by_name if restrictions else ():
        tested = atom_inputs(*atoms)
        if SCOPE_ATTRIBUTE not in tested and not any(one <= tested for one in restrictions):
            prefixes = (atom.text for atom in _on_name(atoms) if isinstance(atom, Pattern) and _grants_by_name(atom))
            granted += [*asked_names((atoms,)), *prefixes]
    return list(dict.fromkeys(granted))


def _grants_by_name(atom: AnyAtom) -> bool:
    if isinstance(atom, OneOf) or (isinstance(atom, Pattern) and atom.operator == "starts_with"):
        return atom.attribute == NAME_ATTRIBUTE and not atom.negated
    return False


def _can_be_key(atoms: Conjunction) -> bool:
    """Return whether these predicates could apply to a rule's grouping attributes (`per`)."""
    tested = atom_inputs(*atoms)
    if any(term.path for term in terms_in(*atoms).values()):
        return False  # no key determines a whole list
    needs_absence = any(isinstance(atom, Kinds) and not atom.mask & ~(ABSENT | NULL) for atom in atoms)
    return bool(atoms) and not needs_absence and _RESERVED.isdisjoint(tested) and PER_SEPARATOR not in "".join(tested)


def _on_name(atoms: Conjunction) -> list[AnyAtom]:
    return [atom for atom in atoms if not isinstance(atom, GeoAtom) and atom.attribute == NAME_ATTRIBUTE]

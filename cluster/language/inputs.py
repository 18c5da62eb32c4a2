"""Which attributes a filter reads and requires, including those inside its computed values (`terms.py`).

Code that reasons about attributes by name must ask here, because the name of a term is not that of an attribute.
"""

import re
from collections.abc import Collection, Iterable

from cluster.language.computations import LIST_STEPS
from cluster.language.covering import names_of
from cluster.language.expression import is_path, path_pattern
from cluster.language.normal import ABSENT, ANY_KIND, AnyAtom, Conjunction, Kinds, NormalForm
from cluster.language.terms import Term, inputs_of, term_of
from cluster.language.tree import Tree, attributes_of, is_term

_INDEX = re.compile(r"\.[0-9]+(?![^.])")


def tree_inputs(tree: Tree) -> frozenset[str]:
    """Return the attributes that a filter reads. The elements of a list appear as one path, such as `cells.*`."""
    return inputs_of(attributes_of(tree))


def atom_inputs(*atoms: AnyAtom) -> frozenset[str]:
    """Return the attributes that these atoms of a normal form read."""
    return inputs_of([name for atom in atoms for name in names_of(atom)])


def lists_in(tree: Tree) -> list[str]:
    """Return the paths over which a filter's `any` and `all` range."""
    return sorted(path for name in attributes_of(tree) if is_term(name) and (path := term_of(name).path))


def among(inputs: Iterable[str], names: Iterable[str]) -> list[str]:
    """Return those attribute names that are inputs, or elements of a list that is one."""
    plain = frozenset(inputs)
    paths = [path_pattern(one).fullmatch for one in plain if is_path(one)]
    return [name for name in names if name in plain or (paths and any(matches(name) for matches in paths))]


def list_meant(name: str, names: Iterable[str]) -> str:
    """Return the path of the list among `names` that an absent input may mean: `rx.*.rssi` for `rx.rssi`, or ""."""
    name = name.replace(".*", "")
    first_level = name.partition(".")[0] + "."
    for other in (one for one in names if one.startswith(first_level)):
        bare = _INDEX.sub("", other)
        if bare != other and (bare == name or (other.startswith(name) and _INDEX.match(other, len(name)))):
            return _INDEX.sub(".*", other)
    return ""


def terms_in(*atoms: AnyAtom) -> dict[str, Term]:
    return {name: term_of(name) for atom in atoms for name in names_of(atom) if is_term(name)}


def extra_work(form: NormalForm) -> int:
    """Estimate the operations that a filter's terms take per publication outside the index, where none is shared."""
    terms = (term for atoms in form for term in terms_in(*atoms).values())
    return sum((1 + term.operations) * (LIST_STEPS if term.path else 1) for term in terms)


def required(atom: AnyAtom) -> frozenset[str]:
    """Return the inputs without which an atom cannot hold."""
    return frozenset() if type(atom) is Kinds and atom.mask & ABSENT else atom_inputs(atom)


def has_inputs(names: Collection[str], conjunction: Conjunction) -> bool:
    """Return whether these attributes include all that a conjunction requires."""
    needed = (one for atom in conjunction for one in required(atom))
    return all(one in names or (is_path(one) and among((one,), names)) for one in needed)


def conjunctions_naming(form: NormalForm, attribute: str) -> NormalForm:
    """Return the conjunctions that can hold only if the attribute is present. The result may be empty."""
    return tuple(conjunction for conjunction in form if any(attribute in required(atom) for atom in conjunction))


def without_terms(conjunction: Conjunction) -> Conjunction:
    """Widen a conjunction so that it computes nothing: `a - b > 2` becomes `exists a and exists b`."""
    plain = tuple(atom for atom in conjunction if not is_term(getattr(atom, "attribute", "")))
    if len(plain) == len(conjunction):
        return conjunction
    names = {name for atom in conjunction for name in required(atom) if not is_path(name)} - atom_inputs(*plain)
    return tuple(sorted((*plain, *(Kinds(name, ANY_KIND & ~ABSENT) for name in names)), key=lambda a: names_of(a)[0]))

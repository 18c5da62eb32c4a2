"""Converts a normal form back to a filter tree, to display a filter whose original text is not available.

The tree matches the same publications as the normal form. It differs from the original tree, and may evaluate to
unknown where the original is false.
"""

from cluster.language import normal
from cluster.language.holds import value_holds
from cluster.language.terms import kind_of_value, term_of
from cluster.language.tree import (
    EVERYTHING,
    Comparison,
    IsNotTrue,
    KindTest,
    Membership,
    NearPoint,
    Not,
    Range,
    StringMatch,
    Tree,
    WithinPolygon,
    all_of,
    any_of,
    is_term,
)

_TESTS = (
    (normal.ABSENT, "missing"),
    (normal.NULL, "null"),
    (normal.BOOL, "bool"),
    (normal.NUMBER, "number"),
    (normal.STRING, "string"),
)


def tree_of_normal(form: normal.NormalForm) -> Tree | None:
    """Return a tree that matches the same publications as the normal form, or None if the form matches everything."""
    if not all(form):
        return None
    conjunctions = [all_of([_tree_of_atom(atom) for atom in conjunction]) for conjunction in form]
    return any_of(conjunctions)


def _tree_of_atom(atom: normal.AnyAtom) -> Tree:
    tree: Tree
    if isinstance(atom, normal.OneOf) and is_term(atom.attribute) and term_of(atom.attribute).is_condition:
        return _tree_of_outcomes(atom)
    if isinstance(atom, normal.Kinds) and is_term(atom.attribute):
        return _tree_of_outcomes(atom)
    if isinstance(atom, normal.Kinds):
        if atom.mask == normal.ANY_KIND & ~normal.ABSENT:
            return KindTest(atom.attribute, "exists")
        tests: list[Tree] = [KindTest(atom.attribute, word) for bit, word in _TESTS if atom.mask & bit]
        return any_of(tests)
    if isinstance(atom, normal.Interval | normal.StringInterval):
        bounds: list[Tree] = []
        if atom.low is not None:
            bounds.append(Comparison(atom.attribute, ">" if atom.low_open else ">=", atom.low))
        if atom.high is not None:
            bounds.append(Comparison(atom.attribute, "<" if atom.high_open else "<=", atom.high))
        if not bounds:
            return KindTest(atom.attribute, "number" if isinstance(atom, normal.Interval) else "string")
        if len(bounds) == 2 and not (atom.low_open or atom.high_open):
            assert atom.low is not None
            assert atom.high is not None
            if atom.low == atom.high:
                return Comparison(atom.attribute, "==", atom.low)
            return Range(atom.attribute, atom.low, atom.high)
        return all_of(bounds)
    if isinstance(atom, normal.OneOf):
        if len(atom.values) == 1:
            return Comparison(atom.attribute, "!=" if atom.negated else "==", atom.values[0])
        tree = Membership(atom.attribute, atom.values)
    elif isinstance(atom, normal.Pattern):
        tree = StringMatch(atom.attribute, atom.operator, atom.text)
    elif isinstance(atom, normal.InPolygon):
        tree = WithinPolygon(atom.latitude, atom.longitude, atom.area)
    else:
        tree = NearPoint(atom.latitude, atom.longitude, atom.centre_latitude, atom.centre_longitude, atom.metres)
    return Not(tree) if atom.negated else tree


def _tree_of_outcomes(atom: normal.Kinds | normal.OneOf) -> Tree:
    """List the outcomes of a term that satisfy an atom, because filter text has no `missing` for a term."""
    name, term = atom.attribute, term_of(atom.attribute)
    outcomes: list[tuple[object, Tree]]
    if term.is_condition:
        outcomes = [(True, Comparison(name, "==", True)), (False, Not(Comparison(name, "==", True)))]
    elif kind_of_value(term.node) == normal.STRING:
        outcomes = [("", KindTest(name, "string"))]
    else:
        outcomes = [(0, KindTest(name, "number"))]
    trees = [tree for example, tree in outcomes if value_holds(atom, example)]
    if value_holds(atom):
        trees.append(IsNotTrue(any_of([tree for _, tree in outcomes])))
    return any_of(trees) if trees else Not(EVERYTHING)

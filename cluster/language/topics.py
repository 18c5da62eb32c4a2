"""Rewrites a topic pattern (`matches`) with the operators that the compiled index knows.

    air/28     ->   topic == "air/28"
    air/#      ->   topic == "air" or topic starts_with "air/"
    air/+/no2  ->   topic like "air/%/no2" and not topic like "%/%/%/%"

Unlike `+`, the `%` of `like` also matches slashes, so the second pattern excludes topics with too many levels. That is
impossible after a trailing `#`: the rewriting of `air/+/no2/#` also matches air/a/b/no2. The normal form of such a
pattern therefore keeps the `matches` test too, and the index verifies its hits (`index/verifying.py`).
"""

from cluster.language import tree
from cluster.language.normal import AnyAtom, Pattern
from cluster.language.patterns import MATCHES, escape_like
from cluster.language.tree import Tree


def rewritten(attribute: str, pattern: str) -> Tree:
    """Return a filter without `matches` that is true for every topic of a valid pattern. See `is_exact`."""
    not_system = tree.Not(tree.StringMatch(attribute, "starts_with", "$"))
    if pattern == "#":
        return not_system
    levels = _of_levels(attribute, pattern.split("/"))
    return tree.all_of([levels, not_system]) if pattern[0] == "+" else levels


def is_exact(pattern: str) -> bool:
    """Return whether `rewritten` is true for no other topics: unless a fixed level stands between `+` and `#`."""
    _, _, after_plus = pattern.partition("+")
    return not pattern.endswith("#") or all(level in ("+", "#") for level in after_plus.split("/")[1:])


def is_topic_test(atom: AnyAtom) -> bool:
    """Return whether an atom is a `matches` test, which the compiled index does not know."""
    return type(atom) is Pattern and atom.operator == MATCHES


def _of_levels(attribute: str, levels: list[str]) -> Tree:
    open_ended = levels[-1] == "#"
    wanted = levels[:-1] if open_ended else levels
    if "+" not in wanted:
        text = "/".join(wanted)
        exact = tree.Comparison(attribute, "==", text)
        return tree.any_of([exact, tree.StringMatch(attribute, "starts_with", text + "/")]) if open_ended else exact
    pattern = "/".join("%" if level == "+" else escape_like(level) for level in wanted)
    like = tree.StringMatch(attribute, "like", pattern)
    if not open_ended:
        return tree.all_of([like, tree.Not(tree.StringMatch(attribute, "like", "%/" * len(wanted) + "%"))])
    if wanted[-1] == "+":
        return like
    return tree.any_of([like, tree.StringMatch(attribute, "like", pattern + "/%")])

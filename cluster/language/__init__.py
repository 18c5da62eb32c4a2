"""The filter language: text, JSON and Python spellings of one tree, its normal form, and its meaning. In reading order:

    filter          a filter as the rest of Kittiwake sees it: a checked tree and its normal form
    tree            the nodes, and the checks that all spellings share
    limits          how large a filter may be

    lexer           text -> tokens
    parser          the grammar that filters and rules share
    text            tokens -> tree
    printer         tree -> text
    json_form       tree <-> JSON
    builder         F, the Python spelling
    alike           strings that look the same and differ

    evaluate        tree and attributes -> true, false or unknown; the oracle for everything else
    patterns        the string operators
    geo             distance and boxes
    explain         what each node of a tree comes to, and why
    fitting         whether a filter can match readings with these names and types, and why not

    normal          the types of the normal form
    normalise       tree -> normal form
    leaves          one predicate -> where it is true, false and unknown
    combine         several atoms on one attribute -> the fewest that say the same
    holds           normal form and attributes -> yes or no
    encoding        normal form <-> bytes
    denormalise     normal form -> a tree, for people

    context         `$names`: values that come from the client's context
    slack           how much wider such a filter is filed at the matchers

    queue_policy    what a subscription wants when its client is slow

`README.md` in this folder tells what filters mean, with examples that the tests execute.
"""

from __future__ import annotations

from cluster.errors import FilterError
from cluster.language.builder import Expression, F
from cluster.language.denormalise import tree_of_normal
from cluster.language.encoding import decode_normal, encode_normal
from cluster.language.explain import Explanation, explain
from cluster.language.filter import Filter, FilterCost, as_filter, parse
from cluster.language.fitting import Fit, Misfit, Seen, fit_of
from cluster.language.holds import conjunction_holds, holds, normal_matches, value_holds
from cluster.language.limits import DEFAULT_LIMITS, FilterLimits

__all__ = [
    "DEFAULT_LIMITS",
    "Explanation",
    "Expression",
    "F",
    "Filter",
    "FilterCost",
    "FilterError",
    "FilterLimits",
    "Fit",
    "Misfit",
    "Seen",
    "as_filter",
    "conjunction_holds",
    "decode_normal",
    "encode_normal",
    "explain",
    "fit_of",
    "holds",
    "normal_matches",
    "parse",
    "tree_of_normal",
    "value_holds",
]

"""The filter language: its text, JSON and Python forms, their common syntax tree, its normal form, and evaluation.

    filter          the public `Filter` class: a validated tree and its normal form
    tree            the syntax tree and its validating constructors
    expression      the syntax tree of arithmetic, functions and lists, shared with rules
    terms           keeps expressions in a filter's tree, as computed attributes
    inputs          the attributes that a filter with terms reads
    limits          size limits

    values          converts Python values to attribute values
    cut_lists       the attributes that show which lists have lost elements
    mixed           the attribute that names the values in which the readings of a whole message differ
    empties         the attribute that names a reading's empty lists and objects

    lexer           splits text into tokens
    parser          the grammar that filters and rules share
    text            parses filter text into a tree
    printer         formats a tree as canonical text
    json_form       converts between a tree and JSON
    builder         `F`, which builds filters with Python operators

    evaluate        the reference evaluator, with three-valued logic
    predicates      evaluates one predicate
    compiler        compiles expressions to Python functions
    patterns        the string operators
    topics          rewrites topic patterns with simpler operators
    geo             distances and bounding boxes
    polygon         point-in-polygon tests
    polygon_input   reads and validates GeoJSON, WKT and lists of corners
    zones           sets of named zones, and the search for those around a position
    explain         explains why a filter does or does not match
    alike           detects look-alike strings
    fitting         checks a filter against observed attribute names and types

    normal          the types of the disjunctive normal form
    normalise       converts a tree to normal form
    leaves          the normal forms of single predicates
    combine         simplifies the atoms on one attribute
    holds           evaluates a normal form
    computations    rewrites terms as values that subscriptions share, and counts their cost
    covering        decides whether one filter matches everything that another matches
    counterexample  finds a reading that one filter matches and another does not
    encoding        serialises a normal form
    denormalise     converts a normal form back to a tree, for display

    context         context variables (`$name`)
    variables       predicates whose values are context variables
    slack           pads moving geo predicates in the matching index

    queue_policy    parses a subscription's slow-consumer policy
    why             what happened to a publication, for `kittiwake why`
    replay_clauses  the clauses that ask for stored publications, such as `since`

See docs/reference/filters.md for the semantics.
"""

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

"""Size limits for filters. They bound the work that a single filter can cause."""

import re

import msgspec

VERTICES_MAX = 3_000
"""Maximum number of vertices in the area of one `within` predicate."""
AREAS_BYTES = 128 << 10
"""The extra bytes allowed for polygons in a filter's text, on top of `FilterLimits.text_bytes`."""

_STRING = r""" "(?:[^"\\]++|\\.)*+" | '[^']*+(?:''[^']*+)*+' """
_NAME = r"(?:[\w.]++|`[^`]*+(?:``[^`]*+)*+`)"
_AREA_OR_QUOTED = re.compile(
    rf"""\bwithin \s*+ \( \s*+ {_NAME} \s*+ , \s*+ {_NAME} \s*+ , \s*+ ({_STRING}) | {_STRING} | `[^`]*+` | ["'`].*""",
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)


class FilterLimits(msgspec.Struct, frozen=True):
    """The size limits of a filter. The limits apply equally to a filter's text, JSON and Python forms."""

    predicates: int = 64
    depth: int = 16
    """Maximum nesting of `not`, parentheses and `is not true`.

    In text, redundant parentheses count too. The JSON and Python forms are measured by their canonical text.
    """
    text_bytes: int = 8192
    """Maximum UTF-8 size of both the given text and the canonical text, without the areas of polygons."""
    list_values: int = 256
    """Maximum number of values in one `in` list."""
    conjunctions: int = 1024
    """Maximum number of AND clauses once the filter is expanded to an OR of ANDs."""
    normal_bytes: int = 512 * 1024
    """Maximum encoded size of the filter once expanded to an OR of ANDs, which can repeat a long string often."""
    name_bytes: int = 256
    """Maximum UTF-8 size of an attribute name."""


DEFAULT_LIMITS = FilterLimits()
WIDEST_LIMITS = FilterLimits(1 << 30, 64, 1 << 30, 1 << 30, 1 << 30, 1 << 30, 1 << 30)
"""Limits for re-parsing a filter that was accepted earlier, possibly under a different configuration."""


def counted_bytes(text: str, limits: FilterLimits) -> int:
    """Return the size of a filter's or rule's text that `limits.text_bytes` applies to."""
    size = len(text.encode(errors="surrogatepass"))
    if limits.text_bytes < size <= limits.text_bytes + AREAS_BYTES:
        size -= sum(map(len, _AREA_OR_QUOTED.findall(text)))
    return size

"""Detects strings that look identical but have different code points, such as μ (U+03BC) and µ (U+00B5)."""

import unicodedata

_TWINS = str.maketrans(
    "АВЕКМНОРСТУХаеорсухіјѕΑΒΕΖΗΙΚΜΝΟΡΤΥΧοº‐‑‒–—−‘’‚“”„ıℓ",
    "ABEKMHOPCTYXaeopcyxijsABEZHIKMNOPTYXo°------'''\"\"\"il",
)
"""Maps Cyrillic and Greek letters and typographic punctuation to their look-alikes. NFKC covers the rest."""


def appearance(text: str) -> str:
    """Return a key that is equal for strings that differ only in invisible characters or repeated whitespace."""
    plain = unicodedata.normalize("NFKC", text.translate(_TWINS)).translate(_TWINS)
    visible = (sign for sign in plain if sign in "\t\n\r" or unicodedata.category(sign) not in ("Cf", "Cc"))
    return " ".join("".join(visible).split())


def difference(found: str, asked: str) -> str | None:
    """Describe the differing code points of two look-alike strings; None if they are equal or visibly different."""
    if found == asked or appearance(found) != appearance(asked):
        return None
    start = 0
    while start < min(len(found), len(asked)) and found[start] == asked[start]:
        start += 1
    end = 0
    while end < min(len(found), len(asked)) - start and found[-1 - end] == asked[-1 - end]:
        end += 1
    here, there = found[start : len(found) - end], asked[start : len(asked) - end]
    return f"{_code_points(here)} where {_code_points(there)} is asked for"


def _code_points(text: str) -> str:
    shown = " ".join(f"U+{ord(sign):04X}" for sign in text[:4])
    return "nothing" if not text else shown + (" ..." if len(text) > 4 else "")

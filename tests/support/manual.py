"""Reads the pages of the manual in docs/, for the tests that execute their examples."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"


def page(name: str) -> str:
    """Return the text of a page, given its path below docs/."""
    return (DOCS / name).read_text(encoding="utf-8")


def marked(name: str, marker: str) -> str:
    """Return the part of a page between `<!-- MARKER:begin -->` and `<!-- MARKER:end -->`."""
    found = re.search(rf"<!-- {marker}:begin -->\n(.*)<!-- {marker}:end -->", page(name), re.DOTALL)
    assert found, f"docs/{name} has no part marked {marker!r}"
    return found[1]


def blocks(text: str, language: str) -> list[str]:
    """Return the contents of the fenced code blocks in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def table(text: str, *heading: str) -> list[list[str]]:
    """Return the rows of all tables that have this heading."""
    bodies = re.findall(re.escape(f"| {' | '.join(heading)} |") + r"\n\|[-:|]+\n((?:\|.*\n)+)", text)
    assert bodies, f"no table has the heading {heading}"
    return [[cell.strip() for cell in row.strip("|").split(" | ")] for body in bodies for row in body.splitlines()]


def code(cell: str) -> str:
    """Return the text of a Markdown code span, which may be fenced by any number of backticks."""
    found = re.fullmatch(r"(`+)(.*?)\1", cell.strip(), re.DOTALL)
    assert found, cell
    inside = found[2]
    padded = len(inside) > 2 and inside[0] == inside[-1] == " "
    return inside[1:-1] if padded else inside

"""Converts the source's docstrings to Markdown, for the generated reference pages."""

import annotationlib
import ast
import inspect
import re
import sys
from collections.abc import Iterable
from functools import cache
from itertools import pairwise

ENTRY = re.compile(r"^(\*{0,2}\w+(?:, \w+)*): +", re.MULTILINE)
"""The start of a `name: description` entry."""


def one_line(text):
    return " ".join(text.split())


def table(heading: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    heading = list(heading)
    lines = ["| " + " | ".join(one_line(cell).replace("|", "\\|") for cell in row) + " |" for row in (heading, *rows)]
    return "\n".join([lines[0], "|" + "---|" * len(heading), *lines[1:]])


def markdown(docstring: str | None) -> str:
    """Convert a docstring: indented paragraphs become code blocks, and `name: description` entries become lists."""
    parts = []
    for paragraph in re.split(r"\n\s*\n", inspect.cleandoc(docstring or "")):
        if re.match(r"(Args|Raises|Returns|Yields|Attributes):\n", paragraph):
            title, _, body = paragraph.partition("\n")
            parts += [f"**{title}**", markdown(f"\n{body}")]
        elif paragraph.startswith("    "):
            parts.append(f"```text\n{inspect.cleandoc(chr(10) + paragraph)}\n```")
        else:
            intro, *entries = ENTRY.split(paragraph)
            items = [f"* `{name}`: {one_line(text)}" for name, text in zip(entries[::2], entries[1::2], strict=True)]
            parts += [one_line(intro), "\n".join(items)]
    return "\n\n".join(filter(None, parts))


@cache
def _definitions(module):
    return {node.name: node for node in ast.parse(inspect.getsource(sys.modules[module])).body if hasattr(node, "name")}


def definition(item):
    """Return the syntax tree of a module-level class or function."""
    return _definitions(item.__module__)[item.__name__]


def annotations(kind):
    """Return the annotations of a class's own fields, as they are written in the source."""
    return annotationlib.get_annotations(kind, format=annotationlib.Format.STRING)


def own_bases(kind):
    """Return a class and those of its base classes that belong to this project."""
    return [base for base in kind.__mro__ if base.__module__.partition(".")[0] in {"cluster", "autoscaler", "actors"}]


def described(kind) -> tuple[str, dict[str, str]]:
    """Return a class's docstring without its field entries, and the description of each field.

    A field is described by a string below its definition, or by a `name: description` entry in the class docstring.
    """
    fields = {}
    for base in reversed(own_bases(kind)):
        node = definition(base)
        summary, *entries = ENTRY.split(ast.get_docstring(node) or "")
        for names, text in zip(entries[::2], entries[1::2], strict=True):
            if all(any(name in annotations(one) for one in base.__mro__) for name in names.split(", ")):
                fields |= dict.fromkeys(names.split(", "), one_line(text))
            else:
                summary += f"{names}: {text}"
        for field, below in pairwise(node.body):
            if isinstance(field, ast.AnnAssign) and isinstance(below, ast.Expr):
                fields[field.target.id] = one_line(below.value.value)
    return summary, fields

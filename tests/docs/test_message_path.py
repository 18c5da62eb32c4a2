"""The page that follows a message through the code names only files, functions and classes that exist."""

import ast
import re

from tests.support.manual import ROOT, page

PAGE = "internals/message-path.md"


def definitions(path):
    """Return the names of a file's functions and classes, and of its methods as `Class.method`."""
    kinds = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
    outer = [node for node in ast.parse(path.read_text("utf-8")).body if isinstance(node, kinds)]
    methods = {f"{node.name}.{one.name}" for node in outer for one in node.body if isinstance(one, kinds)}
    return methods | {node.name for node in outer}


def test_each_file_defines_the_functions_of_its_row():
    rows = re.findall(r"^\| (?!file )(.+?) \| (.+?) \|", page(PAGE).replace("`", ""), re.MULTILINE)
    assert rows
    missing = [(file, set(names.split(", ")) - definitions(ROOT / file)) for file, names in rows]
    assert [(file, names) for file, names in missing if names] == []


def test_the_messages_events_and_instructions_exist():
    source = "\n".join(path.read_text("utf-8") for path in (ROOT / "cluster").rglob("*.py"))
    defined = set(re.findall(r"\n(?:class )?([A-Z]\w+)(?:[(:]| =)", source))
    named = set(re.findall(r"`([A-Z]\w+)`", page(PAGE)))
    assert named
    assert named - defined == set()

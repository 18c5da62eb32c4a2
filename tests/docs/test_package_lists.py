"""The architecture page names every package, and the packages list all their files in `__init__.py`."""

import ast
import re

from tests.support.manual import ROOT, page

UNLISTED = {
    "actors/tools/commands": "its modules are named after the subcommands",
    "cluster/sdk": "its docstring is the users' `help(kittiwake)`",
}
ROW = re.compile(r"^ *([\w./]+(?:, [\w./]+)*)(?:  |$)", re.MULTILINE)
"""The first column of a list of files, with one name or several."""


def test_the_architecture_page_names_every_package():
    packages = [str(path.parent.relative_to(ROOT)) for path in (ROOT / "cluster").glob("*/__init__.py")]
    text = page("internals/architecture.md")
    assert packages
    assert [package for package in packages if f"`{package}/`" not in text] == []


def test_a_package_of_several_files_lists_them():
    missing = {}
    for path in (one for top in ("cluster", "autoscaler", "actors") for one in (ROOT / top).rglob("__init__.py")):
        rows = ROW.findall(ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or "")
        listed = {name.removesuffix(".py").rstrip("/") for row in rows for name in row.split(", ")}
        there = {one.stem for one in path.parent.glob("[!_]*.py")}
        there |= {one.parent.name for one in path.parent.glob("*/__init__.py")}
        if len(there) > 1 and there - listed:
            missing[str(path.parent.relative_to(ROOT))] = there - listed
    assert {package: names for package, names in missing.items() if package not in UNLISTED} == {}
    assert missing.keys() == UNLISTED.keys()

"""The architecture page names every package, and the larger packages list all their files in `__init__.py`."""

import re

import pytest

from tests.support.manual import ROOT, page

MAPPED = (
    "connection_point/delivery/queue",
    "client",
    "coordinator",
    "rules",
    "helpers",
    "index",
    "index/kernel",
    "language",
    "spark",
)


def test_the_architecture_page_names_every_package():
    packages = [str(path.parent.relative_to(ROOT)) for path in (ROOT / "cluster").glob("*/__init__.py")]
    text = page("internals/architecture.md")
    assert packages
    assert [package for package in packages if f"`{package}/`" not in text] == []


@pytest.mark.parametrize("package", MAPPED)
def test_a_package_lists_its_files(package):
    folder = ROOT / "cluster" / package
    listed = re.findall(r"^    (\w+)/? {2,}\S", (folder / "__init__.py").read_text(encoding="utf-8"), re.MULTILINE)
    there = {one.stem for one in folder.iterdir() if one.stem != "__init__" and (one.suffix == ".py" or one.is_dir())}
    assert sorted(there - {"__pycache__"}) == sorted(set(listed) & there), f"{package}/__init__.py is out of date"

"""The helpers that `test_links.py` shares with other test modules."""

from tests.support.manual import DOCS, ROOT

PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]

"""The site shows the same text, lists, tables and code as a git host. `.ci/run` builds the site itself."""

import html
import re

import pytest
from markdown import markdown

from docs.site.hooks import COMMONMARK, navigation, on_page_markdown
from tests.support.manual import DOCS


def words_and_tags(page):
    """Reduce HTML to its words and the names of its tags. Paragraphs are left out, because lists differ in them."""
    page = re.sub(r"</?p>|<!--.*?-->", " ", page)
    return html.unescape(re.sub(r"<(/?\w+)[^>]*>", r" <\1> ", page)).split()


@pytest.mark.full(after=3)
@pytest.mark.parametrize("path", sorted(DOCS.rglob("*.md")), ids=lambda path: str(path.relative_to(DOCS)))
def test_a_page_renders_as_it_does_in_commonmark(path):
    text = path.read_text("utf-8")
    on_site = markdown(on_page_markdown(text), extensions=["tables", "fenced_code", "sane_lists"])
    assert words_and_tags(on_site) == words_and_tags(COMMONMARK.render(text))


def test_the_navigation_follows_the_index(tmp_path):
    (tmp_path / "README.md").write_text("# Manual\n[Z](z.md)\n## Topics\n### Reference\n[B](b.md), [A](a.md)\n")
    (tmp_path / "a.md").write_text("# Commands\n[B](b.md), [Up](a/up.md), [its options](a/up.md#options)\n")
    (tmp_path / "a").mkdir()
    assert navigation(tmp_path) == ["README.md", "z.md", {"Reference": ["b.md", {"Commands": ["a.md", "a/up.md"]}]}]

"""MkDocs hooks that build the site from pages written for a git host.

The navigation comes from docs/README.md. Anchors, lists and tables are adapted, because MkDocs does not use CommonMark.
"""

import re
from pathlib import Path

from markdown_it import MarkdownIt
from mkdocs.config.defaults import MkDocsConfig

COMMONMARK = MarkdownIt().enable("table")
PAGE_LINK = re.compile(r"\]\(([\w/-]+\.md)\)")

Navigation = list["str | dict[str, Navigation]"]


def anchor(heading: str, separator: str = "-") -> str:
    """Return the anchor that GitHub derives from a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", separator)


def navigation(docs: Path) -> Navigation:
    """Return the pages that the index links to, in its order, with one section for each of its headings."""
    introduction, *sections = re.split(r"^##+ ", (docs / "README.md").read_text("utf-8"), flags=re.MULTILINE)
    entries: Navigation = ["README.md", *PAGE_LINK.findall(introduction)]
    for section in sections:
        if pages := [_with_topic_pages(docs, name) for name in PAGE_LINK.findall(section)]:
            entries.append({section.splitlines()[0]: pages})
    return entries


def _with_topic_pages(docs: Path, name: str) -> str | dict[str, Navigation]:
    """Group a page such as commands.md with the pages in commands/ that it links to."""
    page = Path(name)
    if not (docs / page.with_suffix("")).is_dir():
        return name
    text = (docs / page).read_text("utf-8")
    topics = [(page.parent / link).as_posix() for link in PAGE_LINK.findall(text) if link.startswith(f"{page.stem}/")]
    return {text.splitlines()[0].removeprefix("# "): [name, *dict.fromkeys(topics)]}


def on_config(config: MkDocsConfig) -> None:
    config.nav = navigation(Path(config.docs_dir))
    config.mdx_configs["toc"]["slugify"] = anchor


def on_page_markdown(markdown: str, **_: object) -> str:
    """Rewrite a CommonMark page so that Python-Markdown finds the same blocks in it."""
    lines = markdown.split("\n")
    needs_blank_line = set()
    for token in COMMONMARK.parse(markdown):
        if token.map is None:
            continue
        start, end = token.map
        if token.type == "list_item_open":
            # An item's content must be indented by four spaces, not by the width of its marker.
            padding = " " * (4 - len(f"{token.info}{token.markup} "))
            lines[start + 1 : end] = [padding + line for line in lines[start + 1 : end]]
            needs_blank_line.add(start)
        elif token.type == "fence" and token.level:
            # Within a list, only indented code is recognised.
            lines[start:end] = ["", *(f"    {line}" for line in lines[start + 1 : end - 1]), ""]
        elif token.type == "table_open":
            # A pipe within code needs no escape, and the backslash would be shown.
            for row in range(start, end):
                lines[row] = re.sub(r"`[^`]+`", lambda code: code[0].replace(r"\|", "|"), lines[row])
            needs_blank_line |= {start, end}
    return "\n".join(f"\n{line}" if number in needs_blank_line else line for number, line in enumerate(lines))

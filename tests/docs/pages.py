"""Splits a long generated reference into topic pages, and builds the table that links to them."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from docs.site.hooks import anchor
from tests.docs.docstrings import table

HEADING = re.compile(r"(#{2,3}) (.+)")


class Topic(NamedTuple):
    file: str
    """The page's file name, without `.md`."""
    title: str
    headings: str
    """A regular expression that matches the first words of the headings that belong on this page."""


def topic_of(heading: str, topics: Sequence[Topic], before: Topic) -> Topic:
    """Return the first topic that matches a heading, or else the topic of the section before."""
    return next((one for one in topics if re.match(rf"({one.headings})\b", heading)), before)


def split(paragraphs: Iterable[str], topics: Sequence[Topic]) -> dict[Topic, list[str]]:
    """Assign each section to its topic.

    Links within the reference are redirected to the page that now holds their target.
    """
    pages = {topic: [] for topic in topics}
    files, has_parent = {}, defaultdict(bool)
    topic = topics[0]
    for paragraph in filter(None, paragraphs):
        if heading := HEADING.fullmatch(paragraph):
            level, text = heading.groups()
            topic = topic_of(text, topics, topic)
            files[anchor(text)] = topic.file
            has_parent[topic] |= level == "##"
            pages[topic].append(paragraph if has_parent[topic] else f"## {text}")
        else:
            pages[topic].append(paragraph)
    return {
        topic: [re.sub(r"\]\(#([\w-]+)\)", lambda link: f"]({files[link[1]]}.md#{link[1]})", one) for one in page]
        for topic, page in pages.items()
    }


def _main_headings(paragraphs: list[str]) -> list[str]:
    """Return a page's second-level headings, or all its headings if it has only one of the second level."""
    headings = [found.groups() for found in map(HEADING.fullmatch, paragraphs) if found]
    second = [text for level, text in headings if level == "##"]
    if len(second) == 1:
        return [text for _, text in headings]
    return [text for text in second if not re.match(r"`\w+\.", text)]  # `cost` stands for `cost.replica_hour` too


def contents(folder: str, pages: dict[Topic, list[str]]) -> str:
    """Return a table with a link to each page in the folder, and to each of the page's main sections."""
    rows = []
    for topic, paragraphs in pages.items():
        file = f"{folder}/{topic.file}.md"
        main = _main_headings(paragraphs)
        rows.append((f"[{topic.title}]({file})", ", ".join(f"[{one}]({file}#{anchor(one)})" for one in main)))
    return table(("page", "sections"), rows)

"""The generated reference pages agree with the source."""

import re
import typing

import msgspec
import pytest

from cluster import sdk
from cluster.config import Config
from tests.docs.docstrings import described, markdown
from tests.docs.generate import (
    HEADLINE_PAGES,
    PAGES,
    TOPICS,
    contexts,
    current,
    sdk_frames,
    topic_files,
    with_headlines,
)
from tests.docs.pages import Topic, contents, split
from tests.support import manual

PAGE_BYTES = 16 * 1024


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name):
    on_disk = [name, *(file.relative_to(manual.DOCS).as_posix() for file in topic_files(name))]
    is_current = {path: manual.page(path) for path in on_disk} == current(name)
    assert is_current, f"docs/{name} is out of date; run `python -m tests.docs.generate`"


@pytest.mark.parametrize("name", HEADLINE_PAGES)
def test_the_performance_table_shows_the_saved_results(name):
    assert manual.page(name) == with_headlines(name), "run `python -m tests.docs.generate`"


def test_the_readme_has_at_most_six_results_and_the_production_load_is_one():
    rows = manual.table(manual.marked("../README.md", "headlines"), "workload", "Kittiwake", "other brokers")
    assert len(rows) <= 6
    assert any("TLS" in workload and "every reading stored" in workload for workload, *_ in rows)


@pytest.mark.parametrize("name", TOPICS)
def test_topic_pages_are_short(name):
    too_long = [file.name for file in topic_files(name) if file.stat().st_size > PAGE_BYTES]
    assert not too_long, "add a topic to TOPICS in tests/docs/generate.py"


def test_sections_go_to_their_topics_and_links_follow():
    fruit, tools = Topic("fruit", "Fruit", "Apple|Pear"), Topic("tools", "Tools", "Saw")
    pages = split(["## Apple", "### Core", "### Saw", "Cuts a [pear](#pear).", "### Pearl", "## Pear"], [fruit, tools])
    assert pages == {
        fruit: ["## Apple", "### Core", "## Pear"],
        tools: ["## Saw", "Cuts a [pear](fruit.md#pear).", "## Pearl"],
    }
    assert manual.table(contents("shop", pages) + "\n", "page", "sections")[0] == [
        "[Fruit](shop/fruit.md)",
        "[Apple](shop/fruit.md#apple), [Pear](shop/fruit.md#pear)",
    ]


@pytest.mark.parametrize("name", PAGES)
def test_every_key_and_field_has_a_description(name):
    missing = re.findall(r"^\| (`.+?`) .*\|  \|$", "\n".join(PAGES[name]()), re.MULTILINE)
    assert not missing, "add a string below the field, or `key: description` to the docstring of its class"


def test_every_field_of_a_frame_is_described_in_the_source():
    kinds = [kind for part in sdk_frames().values() for kind in part]
    fields = [(kind, field.name) for kind in kinds for field in msgspec.structs.fields(kind)]
    assert [(kind.__name__, name) for kind, name in fields if name not in described(kind)[1]] == []


def sections(name):
    """Return the text below each heading of a reference's topic pages."""
    text = "".join(file.read_text("utf-8") for file in topic_files(name))
    _, *parts = re.split(r"(?m)^#{2,3} (.+)", text)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def test_every_command_names_all_its_options():
    text = sections("reference/commands.md")
    options = [
        (context.command_path, name)
        for context in contexts()
        for option in context.command.params
        if option.param_type_name == "option" and not option.hidden
        for name in option.opts
    ]
    assert ("kittiwake abort", "--json") in options
    assert [(path, name) for path, name in options if not re.search(rf"{name}(?![\w-])", text[path])] == []


@pytest.mark.parametrize("name", [name for name in sdk.__all__ if name.startswith("Blocking")])
def test_a_blocking_class_names_all_its_members(name):
    text = sections("reference/sdk-api.md")
    members = {one for one in vars(getattr(sdk, name)) if not one.startswith("_")}
    assert [one for one in members if f"{name}.{one}" not in text and f"`{one}`" not in text[name]] == []


def test_docstrings_become_markdown():
    docstring = "Do\nit.\n\n    do(1)\n\nArgs:\n    a: The first\n        one.\n    b: The second."
    assert (
        markdown(docstring) == "Do it.\n\n```text\ndo(1)\n```\n\n**Args:**\n\n* `a`: The first one.\n* `b`: The second."
    )


def test_every_key_of_the_configuration_has_a_row():
    def classes(kind):
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            yield kind
            yield from (one for field in msgspec.structs.fields(kind) for one in classes(field.type))
        yield from (one for argument in typing.get_args(kind) for one in classes(argument))

    parts = re.split(r"(?m)^##+ ", "\n".join(PAGES["reference/configuration.md"]()))
    tables = [set(re.findall(r"^\| `(\w+)` ", part, re.MULTILINE)) for part in parts]
    sections = set(classes(Config)) - {Config}
    assert not [kind for kind in sections if set(kind.__struct_fields__) not in tables]

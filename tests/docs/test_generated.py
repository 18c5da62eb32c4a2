"""The generated reference pages agree with the source."""

import pytest

from actors.commands.settings import sections
from tests import manual
from tests.docs.docstrings import markdown
from tests.docs.generate import PAGES, current


@pytest.mark.parametrize("name", PAGES)
def test_the_page_is_current(name):
    is_current = manual.page(name) == current(name)
    assert is_current, f"docs/{name} is out of date; run `python -m tests.docs.generate`"


def test_every_setting_has_a_description():
    missing = [f"{section.key}.{one.key}" for section in sections() for one in section.settings if not one.meaning]
    assert not missing, "add `key: description` to the docstring of the section's class in cluster/config/"


def test_docstrings_become_markdown():
    docstring = "Do\nit.\n\n    do(1)\n\nArgs:\n    a: The first\n        one.\n    b: The second."
    assert (
        markdown(docstring) == "Do it.\n\n```text\ndo(1)\n```\n\n**Args:**\n\n* `a`: The first one.\n* `b`: The second."
    )

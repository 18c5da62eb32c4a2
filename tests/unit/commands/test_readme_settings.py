"""The manual's settings are made from the code; `python -m tests.unit.commands.test_readme_settings` writes it."""

from __future__ import annotations

from actors.commands.settings import as_table, sections
from tests import manual

MANUAL = "configs/README.md"
MODULE = "tests.unit.commands.test_readme_settings"


def test_each_setting_has_a_meaning() -> None:
    missing = [f"{section.key}.{one.key}" for section in sections() for one in section.settings if not one.meaning]
    assert not missing, "add `key: meaning` to the docstring of the section's class in cluster/config/"


def test_the_manual_has_the_settings_of_the_code() -> None:
    manual.check(MANUAL, "settings", as_table(), MODULE)


if __name__ == "__main__":
    manual.renew(MANUAL, "settings", as_table())

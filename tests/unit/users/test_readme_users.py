"""The manual's example is a good file, and its table of keys is made from the code; `python -m
tests.unit.users.test_readme_users` writes it."""

from __future__ import annotations

import inspect
import json
import re
from pathlib import Path

import msgspec
from msgspec import NODEFAULT

from cluster.config import Settings
from cluster.users.directory import Hook
from cluster.users.document import Limits, Role, User, users_from
from cluster.users.tokens import Tokens
from tests import manual
from tests.unit.users.test_tokens import keys, public

MANUAL = "cluster/users/README.md"
MODULE = "tests.unit.users.test_readme_users"
SECTIONS: dict[str, type[Settings]] = {
    "roles: NAME:": Role,
    "roles: NAME: limits:": Limits,
    "users: NAME:": User,
    "tokens:": Tokens,
    "hook:": Hook,
}


def table() -> str:
    """Return the table as it has to be."""
    lines = ["| key | default | meaning |", "|---|---|---|"]
    for place, kind in SECTIONS.items():
        head, *paragraphs = re.split(r"\n+(?=\w+(?:, \w+)*: )", inspect.getdoc(kind) or "")
        meanings = dict(" ".join(paragraph.split()).split(": ", 1) for paragraph in paragraphs)
        lines.append(f"| **`{place}`** | | **{' '.join(head.split())}** |")
        for field in msgspec.structs.fields(kind):
            default = field.default if field.default_factory is NODEFAULT else field.default_factory()
            shown = "" if default is NODEFAULT else f"`{json.dumps(msgspec.to_builtins(default))}`"
            shown = "" if isinstance(default, Settings) else shown
            lines.append(f"| `{field.name}` | {shown} | {meanings[field.name]} |")
    return "\n".join(lines)


def test_the_manual_has_the_keys_of_the_code() -> None:
    manual.check(MANUAL, "keys", table(), MODULE)


def test_the_example_is_a_good_file() -> None:
    text = (manual.ROOT / MANUAL).read_text(encoding="utf-8")
    example = text.partition("<!-- example:begin -->\n```yaml\n")[2].partition("```")[0]
    document = users_from(example.encode(), "the example", Path())
    assert document.users.keys() == {"pza-espana", "gateway-7"}


if __name__ == "__main__":
    manual.renew(MANUAL, "keys", table())


def test_the_examples_for_issuers_are_read(tmp_path):
    (tmp_path / "jwks.json").write_text(keys(public("RS", "RS256")))
    manual = (Path(__file__).parents[3] / "cluster/users/README.md").read_text()
    examples = manual.split("<!-- issuers:")[1].split("```yaml")[1:]
    assert len(examples) == 2
    for example in examples:
        text = "roles: {operator: {}, district-3: {}}" + example.partition("```")[0]
        assert list(users_from(text.encode(), "example", tmp_path).tokens.roles.values()) == ["operator", "district-3"]

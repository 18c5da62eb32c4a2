"""The manual's examples of users.yaml are valid."""

from pathlib import Path

from cluster.users.document import users_from
from tests.support.manual import blocks, marked
from tests.support.users.tokens import keys, public


def test_the_example_with_roles_is_valid():
    (example,) = blocks(marked("reference/users.md", "example"), "yaml")
    assert users_from(example.encode(), "the example", Path()).users.keys() == {"pza-espana", "gateway-7"}


def test_the_examples_for_token_issuers_are_valid(tmp_path):
    (tmp_path / "jwks.json").write_text(keys(public("RS", "RS256")))
    examples = blocks(marked("how-to/secure.md", "issuers"), "yaml")
    assert len(examples) == 2
    for example in examples:
        text = "roles: {operator: {}, district-3: {}}\n" + example
        assert list(users_from(text.encode(), "example", tmp_path).tokens.roles.values()) == ["operator", "district-3"]

"""Tests that line-by-line edits of the users file preserve its comments, order and formatting."""

import itertools
import random
from pathlib import Path

import pytest

from cluster.errors import ConfigError
from cluster.users.document import User, users_from
from cluster.users.editing import NEW_FILE, entry_of, with_user, without_user

SECRET = "sha256:" + "0" * 64
ANNA = User(role="reader", secrets=("s",))
LINE = "{role: reader, secrets: [s]}"

BY_HAND = """\
# Ours.
roles: {reader: {receive: all}}

users:
    # the office in the north
    maria: {role: reader, secrets: [m]}   # on leave
    # tom: {role: reader}
    eva:
        role: reader      # for now

        secrets:
            # from 2025
            - "#1"

# The end.
hook: null
"""

BOMB = "a: &a [x, x]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{former}'] * 9)}]\n" for former, name in itertools.pairwise("abcdefghi")
)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("", f"users:\n  anna: {LINE}\n"),
        ("# nothing", f"# nothing\nusers:\n  anna: {LINE}\n"),
        ("roles: {a: {}}", f"roles: {{a: {{}}}}\nusers:\n  anna: {LINE}\n"),
        (
            "roles: {a: {}}\nusers:  # none yet\n# end\n",
            f"roles: {{a: {{}}}}\nusers:  # none yet\n  anna: {LINE}\n# end\n",
        ),
        ("users: {}  # none yet\nroles: {}\n", f"users:  # none yet\n  anna: {LINE}\nroles: {{}}\n"),
        ("users:\n  eva: {role: a}\n\nroles: {}\n", f"users:\n  eva: {{role: a}}\n  anna: {LINE}\n\nroles: {{}}\n"),
        ("users:\r\n  eva: {role: a}", f"users:\r\n  eva: {{role: a}}\r\n  anna: {LINE}\r\n"),
        ("users: {eva: {role: a}}\n", f"users: {{eva: {{role: a}}, anna: {LINE}}}\n"),
        ("users: {\n  eva: {role: a}, # e\n}\n", f"users: {{\n  eva: {{role: a}}, anna: {LINE}, # e\n}}\n"),
        ('{"roles": {}}', f'{{"roles": {{}}, users: {{anna: {LINE}}}}}'),
        ('{"roles": {}, "users": {}}', f'{{"roles": {{}}, "users": {{anna: {LINE}}}}}'),
        ("users:\n  anna: {role: a}  # x\n  eva: {role: a}\n", f"users:\n  anna: {LINE}  # x\n  eva: {{role: a}}\n"),
        ("users:\n  anna:\n  eva: {role: a}\n", f"users:\n  anna: {LINE}\n  eva: {{role: a}}\n"),
        ("users:\n  eva: &e {role: a}\n  anna: *e\n", f"users:\n  eva: &e {{role: a}}\n  anna: {LINE}\n"),
        ('users: {"anna": {role: a}}', f'users: {{"anna": {LINE}}}'),
    ],
)
def test_a_user_is_one_line(before: str, after: str) -> None:
    assert with_user(before, "anna", ANNA, "users.yaml") == after


def test_everything_else_stays_as_it_was_written() -> None:
    added = with_user(BY_HAND, "anna", ANNA, "users.yaml")
    assert added == BY_HAND.replace('- "#1"\n', f'- "#1"\n    anna: {LINE}\n')
    assert without_user(added, "anna", "users.yaml") == BY_HAND
    changed = with_user(BY_HAND, "maria", ANNA, "users.yaml")
    assert changed == BY_HAND.replace("{role: reader, secrets: [m]}", LINE)


def test_comments_inside_of_a_longer_entry_move_above_it() -> None:
    changed = with_user(BY_HAND, "eva", ANNA, "users.yaml")
    expected = f"    # tom: {{role: reader}}\n    # for now\n    # from 2025\n    eva: {LINE}\n\n# The end."
    assert expected in changed


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("users:\n  a: {role: r}  # x\n  b: {role: r}\n", "users:\n  b: {role: r}\n"),
        ("users: {a: {role: r}, b: {role: r}}", "users: {b: {role: r}}"),
        ("users: {b: {role: r}, a: {role: r}, }", "users: {b: {role: r}, }"),
        ("users:\n  a: {role: r}\nroles: {}\n", "users:\nroles: {}\n"),
        ("users:\n  a:\n    role: r\n  b: {role: r}", "users:\n  b: {role: r}"),
    ],
)
def test_a_user_that_is_removed_takes_its_line_along(before: str, after: str) -> None:
    assert without_user(before, "a", "users.yaml") == after


def test_what_others_refer_to_is_left_to_people() -> None:
    text = "users:\n  a: &a {role: r}\n  b: *a\n"
    with pytest.raises(ConfigError, match=r"^users\.yaml:2: users\.a: .* by hand"):
        without_user(text, "a", "users.yaml")
    with pytest.raises(ConfigError, match=r"^users\.yaml:2: users\.a: .* by hand"):
        with_user(text, "a", ANNA, "users.yaml")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("- 1", ":1: not a file with roles and users"),
        ("users: [a]", ":1: users: no mapping"),
        ("users: {", "not YAML"),
        (BOMB, "more than"),
    ],
)
def test_what_is_no_such_file_is_refused(text: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        with_user(text, "anna", ANNA, "users.yaml")
    assert str(caught.value).startswith("users.yaml")
    assert said in str(caught.value)


def test_names_and_roles_that_yaml_takes_for_something_else_are_in_quotes() -> None:
    text = "roles: {'no': {receive: all}, '010': {receive: all}}\n"
    for name in ("no", "12", "1e3", "@x", "-", ".", "null", "2026-01-01", "a.b-c@d_e"):
        for role in ("no", "010"):
            text = with_user(text, name, User(role=role, secrets=(SECRET,)), "users.yaml")
            assert users_from(text.encode(), "users.yaml", Path()).users[name].role == role


@pytest.mark.full
def test_any_order_of_changes_gives_the_same_users_as_a_dictionary() -> None:
    chance = random.Random(7)
    for _ in range(8):
        text = chance.choice([NEW_FILE, "roles: {operator: {}, publisher: {}}\nusers: {}\n", BY_HAND])
        text = text.replace("reader", "operator")
        users: dict[str, User] = {}
        if "maria" in text:
            text = without_user(without_user(text, "maria", "u"), "eva", "u")
        comments = text.count("#")
        for _ in range(40):
            name = chance.choice("abcdef")
            if name in users and chance.random() < 0.5:
                del users[name]
                text = without_user(text, name, "u")
            else:
                users[name] = User(role=chance.choice(["operator", "publisher"]), secrets=(SECRET,))
                text = with_user(text, name, users[name], "u")
            if users:
                found = users_from(
                    text.replace("{operator: {receive: all}}", "{operator: {}, publisher: {}}").encode(), "u", Path()
                )
                assert found.users == users
            assert text.count("#") == comments


def test_an_entry_contains_only_what_is_set() -> None:
    assert entry_of(User(role="a", disabled=True)) == "{role: a, disabled: true}"
    assert entry_of(User(role="a", certificate="x.example")) == "{role: a, certificate: x.example}"


@pytest.mark.parametrize("text", ["```yaml\nusers:\n  a: {role: r}\n```\n", "users:\n\xa0\xa0a:\xa0{role: r}\n"])
def test_a_file_that_was_pasted_from_a_web_page_can_be_edited(text):
    assert with_user(text, "b", User(role="r"), "f").split() == ["users:", "a:", "{role:", "r}", "b:", "{role:", "r}"]
    assert without_user(text, "a", "f").split() == ["users:"]

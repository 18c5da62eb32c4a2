"""Tests of parsing the users file, including the line number reported for each error."""

import random
from pathlib import Path

import pytest

from cluster.errors import ConfigError
from cluster.users.document import Limits, Role, User, UsersDocument, decode, encode, read_users, users_from

SHA = "sha256:" + "9f" * 32
GOOD = f"""
roles:
  sensor:
    set: {{station: "{{user}}", day: 2026-01-01, floor: 3, indoors: no, note: null}}
    publish: kind == "air"   # checked after `set`
    limits: {{publications_per_s: 10, stall_ms: 0}}
  district: {{receive: district == 3 and public == true}}
  operator: {{publish: all, receive: all}}
users:
  pza-espana: {{role: sensor, secrets: ["{SHA}", "{SHA} until 2026-12-24T21:30:00Z"]}}
  maria@city.example: {{role: district, secrets: ["scrypt:15:8:3:c2FsdHNhbHQ:{"A" * 43}"], disabled: true}}
  007: {{role: operator, certificate: gateway-7.city.example}}
"""


def written(folder: Path, text: str, mode: int = 0o600) -> Path:
    path = folder / "users.yaml"
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)
    return path


def test_the_file_defines_who_may_do_what(tmp_path: Path) -> None:
    document = read_users(written(tmp_path, GOOD))
    assert document.roles == {
        "sensor": Role(
            set={"station": "{user}", "day": "2026-01-01", "floor": 3, "indoors": False, "note": None},
            publish='kind == "air"',
            receive="none",
            limits=Limits(publications_per_s=10, stall_ms=0),
        ),
        "district": Role(publish="none", receive="district == 3 and public == true"),
        "operator": Role(publish="all", receive="all"),
    }
    assert document.users["007"] == User(role="operator", certificate="gateway-7.city.example")
    assert document.users["maria@city.example"].disabled
    assert len(document.users["pza-espana"].secrets) == 2
    assert decode(encode(document)) == document


OPERATOR = "roles: {o: {publish: all, receive: all}}\n"


@pytest.mark.parametrize(
    ("text", "mistake"),
    [
        ("", ":1: empty; `kittiwake user add NAME --role ROLE` adds a user"),
        ("# nothing yet\n", ":1: empty; `kittiwake user add NAME --role ROLE` adds a user"),
        (OPERATOR, ":1: nobody could log in; `kittiwake user add NAME --role ROLE` adds a user"),
        (OPERATOR + "users:\n", ":1: nobody could log in; `kittiwake user add NAME --role ROLE` adds a user"),
        ("[]", ":1: write a section"),
        ("users: {", ":1: not YAML: close each [, { and quote"),
        ("user: {}", ":1: user: no such key (did you mean users?)"),
        ("users: []", ":1: users: write a section with an entry for each name"),
        (OPERATOR + f"users:\n  a: {{role: p, secrets: ['{SHA}']}}", ":3: users.a.role: no role 'p'"),
        (
            "roles: {sensor: {}}\nusers:\n  a: {role: senzor, secrets: []}",
            ":3: users.a.role: no role 'senzor' (did you mean sensor?)",
        ),
        (
            OPERATOR + "users: {a: {role: o}}",
            ":2: users.a: neither secrets nor a certificate: nobody could log in by this name",
        ),
        (OPERATOR + "users: {a: }", ":2: users.a: write a section, as in {role: ...}"),
        (OPERATOR + "users: {a: {role: o, secret: x}}", ":2: users.a.secret: no such key (did you mean secrets?)"),
        (OPERATOR + "users: {a: {secrets: []}}", ":2: users.a: role is missing"),
        (
            OPERATOR + "users:\n  a:\n    role: o\n    secrets:\n      - hunter2",
            ":6: users.a.secrets[0]: neither sha256:... nor scrypt:..., which `kittiwake user add` and `rotate` write",
        ),
        (
            OPERATOR + f"users: {{a: {{role: o, secrets: ['scrypt:31:8:3:c2FsdHNhbHQ:{'A' * 43}']}}}}",
            ":2: users.a.secrets[0]: a cost of 31:8:3, the limit is 15:8:3",
        ),
        (
            OPERATOR + f"users: {{a: {{role: o, secrets: ['{SHA} until soon']}}}}",
            ":2: users.a.secrets[0]: until 'soon' is not a time such as 2026-12-24T21:30:00Z",
        ),
        (
            OPERATOR + "users:\n  a: {role: o, certificate: g}\n  b: {role: o, certificate: g}",
            ":4: users.b.certificate: 'g' is that of the user a as well",
        ),
        ("roles: {r: {recieve: all}}", ":1: roles.r.recieve: no such key (did you mean receive?)"),
        ("roles: {r: {receive: }}", ":1: roles.r.receive: write text"),
        (
            "roles:\n  r:\n    receive: x ==",
            ":3: roles.r.receive: neither all, none nor a filter: expected a value, found the end at position 4",
        ),
        (
            "roles: {r: {publish: x == 1 and x == 2}}",
            ":1: roles.r.publish: neither all, none nor a filter: the filter can never be true",
        ),
        (
            """roles: {r: {publish: 's between "{client}" and "~"'}}""",
            ":1: roles.r.publish: neither all, none nor a filter: {client} cannot be used in between",
        ),
        (
            """roles: {r: {publish: 's between "a" and "{user}"'}}""",
            ":1: roles.r.publish: neither all, none nor a filter: {user} cannot be used in between; use >= and <=",
        ),
        (
            f"roles: {{r: {{receive: {' or '.join(f'a{n} == 1' for n in range(17))}}}}}",
            ":1: roles.r.receive: neither all, none nor a filter: the normal form needs more than 16 conjunctions",
        ),
        (
            "roles:\n  r:\n    set:\n      a: 1\n      b: [1]",
            ":5: roles.r.set.b: a value is text, a number, true, false",
        ),
        ("roles: {r: {set: {a: .nan}}}", ":1: roles.r.set.a: NaN and infinities are refused"),
        ("roles: {r: {set: {a: 18446744073709551616}}}", ":1: roles.r.set.a: an integer must fit in 64 bits"),
        (
            f"roles: {{r: {{set: {{{'a' * 257}: 1}}}}}}",
            f":1: roles.r.set.{'a' * 257}: an attribute's name has 256 bytes at most",
        ),
        ("roles: {r: {set: {'': 1}}}", ":1: roles.r.set.: an attribute's name must not be empty"),
        ("roles: {r: {limits: {connections: 0}}}", ":1: roles.r.limits.connections: write a whole number (at least 1)"),
        (
            "roles: {r: {limits: {connection: 5}}}",
            ":1: roles.r.limits.connection: no such key (did you mean connections?)",
        ),
        (
            "tokens: {issuer: i, audience: a, keys: none.json}",
            ":1: tokens.keys: none.json: No such file or directory",
        ),
        *(
            (OPERATOR + f"users: {{'{name}': {{role: o, certificate: c}}}}", f":2: users.{name}: {reason}")
            for names, reason in (
                (("ñ" * 129, "a\u200b"), "a user name has 1 to 256 bytes of printable text"),
                (("condition", "link", "kittiwake"), "this name is reserved for the cluster"),
            )
            for name in names
        ),
    ],
)
def test_a_mistake_is_reported_with_its_line_and_key(tmp_path: Path, text: str, mistake: str) -> None:
    path = written(tmp_path, text)
    with pytest.raises(ConfigError) as raised:
        read_users(path)
    assert f"{path}{mistake}" in str(raised.value)
    assert "hunter2" not in str(raised.value)


def test_all_mistakes_are_reported_at_once() -> None:
    users = "".join(f"  u{number}: {{role: none}}\n" for number in range(30))
    with pytest.raises(ConfigError) as raised:
        users_from(f"roles: {{r: {{receive: '('}}}}\nusers:\n{users}".encode(), "u.yaml", Path())
    told = str(raised.value).splitlines()
    assert told[0].startswith("u.yaml:1: roles.r.receive: ")
    assert told[1] == "u.yaml:3: users.u0.role: no role 'none'"
    assert told[-1] == "and 41 more errors"


def test_a_file_that_cannot_be_read_or_that_others_can_read(tmp_path: Path) -> None:
    for path, reason in ((tmp_path / "none", "No such file or directory"), (tmp_path, "Is a directory")):
        with pytest.raises(ConfigError, match=f"{path}: {reason}"):
            read_users(path)
    for mode in (0o644, 0o640, 0o602):
        with pytest.raises(ConfigError, match="others can read or change it, its mode should be 0600"):
            read_users(written(tmp_path, GOOD, mode))


def test_a_few_aliases_do_not_become_billions_of_values(tmp_path: Path) -> None:
    bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n"
    bomb += "".join(f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]\n" for n in range(1, 12))
    with pytest.raises(ConfigError, match=r"users.yaml:\d+: more than 20000 values"):
        read_users(written(tmp_path, bomb))


@pytest.mark.full
def test_ten_thousand_users_fit(tmp_path: Path) -> None:
    users = "".join(f"  s{number}: {{role: o, secrets: ['{SHA}']}}\n" for number in range(10_000))
    document = read_users(written(tmp_path, OPERATOR + "users:\n" + users))
    assert isinstance(document, UsersDocument)
    assert len(document.users) == 10_000


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("seed", range(3))
def test_damage_of_any_kind_ends_in_one_error(seed: int) -> None:
    """A randomly corrupted users file either raises a single error or is still valid."""
    rng = random.Random(seed)
    pieces = [
        *(
            "",
            " ",
            "\n",
            ":",
            ",",
            "{",
            "}",
            "[",
            "]",
            '"',
            "'",
            "#",
            "&a ",
            "*a",
            "<<: ",
            "!!binary ",
            "!x ",
            "- ",
            "|",
        ),
        *(
            "null",
            "~",
            "2026-01-01",
            "1e999",
            ".nan",
            "0x10",
            "\t",
            "\0",
            "é",
            "? ",
            "%",
            "{user}",
            "all",
            "set",
            "like",
        ),
    ]
    good = GOOD.splitlines(keepends=True)
    errors = 0
    for _ in range(400):
        lines = list(good)
        for _ in range(rng.choice((1, 1, 2, 4))):
            place = rng.randrange(len(lines))
            line = lines[place]
            at = rng.randrange(len(line) + 1)
            lines[place] = rng.choice(
                (line[:at] + rng.choice(pieces) + line[at + rng.randrange(4) :], "", line + line, rng.choice(good))
            )
        try:
            users_from("".join(lines).encode(), "u.yaml", Path())
        except ConfigError as error:
            errors += 1
            assert str(error).startswith("u.yaml:"), error  # noqa: PT017
    assert errors > 100


@pytest.mark.parametrize("name", ["a/b", "a b", "x" * 65])
def test_the_names_of_roles_are_checked(name):
    text = f"roles: {{r: {{}}, {name}: {{}}}}\nusers: {{u: {{role: r, certificate: c}}}}"
    with pytest.raises(ConfigError, match=f"roles.{name}: a name has 1 to 64"):
        users_from(text.encode(), "u.yaml", Path())

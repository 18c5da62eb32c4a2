"""`kittiwake user`: the initial users file, edits to it, and where the edits take effect."""

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from actors.broker.storage.users_file import locked, write_users
from actors.tools.commands import user_change
from cluster.messages import Definition
from cluster.users.document import User, decode, read_users
from cluster.users.secrets import parse_secret
from tests.support.clients.cli import without_name
from tests.support.users.cluster import UserCluster
from tests.support.users.tokens import keys, public
from tests.unit.commands.user_support import path, user

__all__ = ["path"]


@pytest.fixture
def cluster(path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[UserCluster]:
    """Yield a running cluster that uses the users file and has three connection points."""
    cluster = UserCluster(3)
    monkeypatch.setattr(user_change, "admin_for", lambda _: cluster.admin)
    monkeypatch.setattr(user_change, "POLL_S", 0)
    return cluster


def one(path: Path, name: str) -> User:
    return read_users(path).users[name]


def test_the_first_user_comes_with_a_file_that_has_roles(path: Path) -> None:
    assert "`kittiwake user add NAME --role ROLE` makes" in user("list").stderr
    result = user("add", "anna")
    assert (result.exit_code, without_name(result.stderr)) == (
        1,
        "Error: which role? A new file has operator, publisher, subscriber, edge, link\n",
    )
    assert not path.exists()
    result = user("add", "anna", "--role", "operator")
    assert result.exit_code == 0
    (secret,) = result.stdout.splitlines()
    assert f"{path} is new, with the roles operator, publisher, subscriber, edge, link" in result.stderr
    assert f"written to {path}; it takes effect when the cluster starts" in result.stderr
    (stored,) = one(path, "anna").secrets
    assert parse_secret(stored).matches(secret)
    assert secret not in path.read_text()
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (("add", "anna", "--role", "operator"), "anna is a user already; `kittiwake user rotate anna`"),
        (
            ("add", "eva", "--role", "boss"),
            "there is no role 'boss'. {path} has operator, publisher, subscriber, edge, link",
        ),
        (("add", "e\tv", "--role", "operator"), "a user name has 1 to 256 bytes of printable text"),
        (("add", "eva", "--role", "operator", "--password"), "a password has 8 characters at least"),
        (("role", "anna", "boss"), "there is no role 'boss'. {path} has operator, publisher, subscriber, edge, link"),
        (("role", "ana", "operator"), "there is no user 'ana'. Did you mean anna?"),
        (("rotate", "xyz"), "there is no user 'xyz'. `kittiwake user list` shows them."),
        (("remove", "anna"), "anna is the last user. `kittiwake user disable anna` keeps everybody out"),
    ],
)
def test_what_cannot_be_done_changes_nothing(path: Path, words: tuple[str, ...], said: str) -> None:
    user("add", "anna", "--role", "operator")
    before = path.read_text()
    result = user(*words, stdin="short\n")
    assert (result.exit_code, result.stdout) == (1, "")
    assert said.format(path=path) in result.stderr
    assert path.read_text() == before


def test_a_mistake_in_the_file_is_reported_and_the_file_is_not_overwritten(path: Path) -> None:
    path.parent.mkdir()
    path.write_text("roles: {a: {receive: x >}}\n")
    result = user("add", "anna", "--role", "a")
    assert (result.exit_code, result.stdout) == (1, "")
    assert f"{path}:1: roles.a.receive: " in result.stderr
    assert path.read_text() == "roles: {a: {receive: x >}}\n"


def test_a_rotated_secret_works_beside_the_former_one_for_a_while(path: Path) -> None:
    first = user("add", "anna", "--role", "operator").stdout.strip()
    second = user("rotate", "anna", "--keep", "24h").stdout.strip()
    stored = [parse_secret(text) for text in one(path, "anna").secrets]
    assert [stored[0].matches(second), stored[1].matches(first)] == [True, True]
    assert (stored[0].until_ms, stored[1].until_ms is not None) == (None, True)
    assert "a secret, a secret until 2" in user("list").stdout
    until_ms = stored[1].until_ms
    user("rotate", "anna", "--keep", "48h")
    assert parse_secret(one(path, "anna").secrets[2]).until_ms == until_ms, "the end of a secret is never put off"
    user("rotate", "anna")
    assert len(one(path, "anna").secrets) == 1


@pytest.mark.full
def test_a_password_is_read_and_never_printed(path: Path) -> None:
    result = user("add", "anna", "--role", "operator", "--password", stdin="correct horse\n")
    assert (result.exit_code, result.stdout) == (0, "")
    (stored,) = one(path, "anna").secrets
    assert parse_secret(stored).matches("correct horse")
    assert "anna  operator  a password\n" in user("list").stdout


def test_users_are_disabled_enabled_given_roles_and_removed(path: Path) -> None:
    user("add", "anna", "--role", "operator")
    user("add", "gate", "--role", "publisher", "--certificate", "gate.example")
    assert user("disable", "anna").exit_code == 0
    assert one(path, "anna").disabled
    assert (
        "anna  operator   disabled: a secret\ngate  publisher  the certificate of gate.example\n" in user("list").stdout
    )
    user("enable", "anna")
    user("role", "anna", "subscriber")
    assert (one(path, "anna").disabled, one(path, "anna").role) == (False, "subscriber")
    assert user("remove", "gate").exit_code == 0
    assert json.loads(user("list", "--json").stdout) == [
        {"name": "anna", "role": "subscriber", "disabled": False, "logins": [{"method": "secret"}], "listeners": []}
    ]


def test_a_change_ends_when_it_is_in_force_everywhere(cluster: UserCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    result = user("add", "anna", "--role", "operator")
    assert (result.exit_code, result.stderr.splitlines()[-1]) == (0, "in force at 3 of 3 connection points")
    assert cluster.users == {"anna"}
    cluster.holds = False
    monkeypatch.setattr(user_change, "IN_FORCE_S", 0)
    result = user("disable", "anna")
    assert result.exit_code == 1
    points = ", ".join(f"connection point {slot}" for slot in range(3))
    assert f"Error: not in force yet at {points}\n" in result.stderr


def test_without_a_coordinator_the_change_is_written_and_not_in_force_yet(cluster: UserCluster, path: Path) -> None:
    user("add", "anna", "--role", "operator")
    cluster.away = True
    result = user("disable", "anna")
    assert result.exit_code == 1
    assert "Error: not in force yet: no answer; `kittiwake up` will apply it" in result.stderr
    assert one(path, "anna").disabled


@pytest.mark.parametrize("words", [("add", "anna"), ("import", "anna.csv")])
def test_a_script_adds_the_first_user_with_a_warning(cluster, path, words, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("anna.csv").write_text("user,depot\nanna,3\n")
    cluster.connect("lab")
    result = user(*words, "--role", "operator")
    assert result.exit_code == 0
    assert "first user: 1 client connected without a login will be disconnected" in result.stderr
    assert one(path, "anna").role == "operator"
    assert "disconnected" not in user("add", "eva", "--role", "operator").stderr


@pytest.mark.parametrize(("flags", "answer", "code"), [((), "n\n", 1), ((), "y\n", 0), (("--yes",), "", 0)])
def test_a_terminal_is_asked_before_clients_are_disconnected(cluster, path, flags, answer, code, monkeypatch):
    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr("actors.tools.commands.user.sys", SimpleNamespace(stdin=terminal))
    cluster.connect("lab")
    result = user("add", "anna", "--role", "operator", *flags, stdin=answer)
    assert (result.exit_code, path.exists(), "Go on?" in result.stderr) == (code, code == 0, not flags)


@pytest.mark.full
def test_commands_at_the_same_time_lose_nothing(path: Path) -> None:
    user("add", "anna", "--role", "operator")

    async def hold(names: range) -> None:
        """Add users as the command does, concurrently with other writers."""
        for number in names:
            async with locked(path):
                text = path.read_text()
                await asyncio.sleep(0)
                write_users(path, text + f'  u{number}: {{role: operator, secrets: ["sha256:{"0" * 64}"]}}\n')

    threads = [threading.Thread(target=lambda k=k: asyncio.run(hold(range(k, k + 20)))) for k in (0, 20, 40)]
    for thread in threads:
        thread.start()
    assert user("role", "anna", "publisher").exit_code == 0
    for thread in threads:
        thread.join()
    assert len(read_users(path).users) == 61
    assert one(path, "anna").role == "publisher"


def test_what_a_user_may_do_is_explained(path: Path) -> None:
    path.parent.mkdir()
    write_users(
        path,
        'roles: {station: {set: {station: "{user}"}, publish: kind == "air", receive: district == 3}}\n'
        "users: {roof: {role: station, certificate: roof.example}}\n",
    )
    narrowed = "yes: district == 3 and no2 > 40\nnote: the role narrows this filter, because receive is district == 3\n"
    cases = [
        (("--filter", "district == 3 and no2 > 40"), 0, "yes: district == 3 and no2 > 40\n"),
        (("--publish", '{"kind": "noise"}'), 1, 'no: publish is kind == "air"\n'),
        (("--publish", '{"kind": "air"}'), 0, 'yes, as {"kind": "air", "station": "roof"}\n'),
        (("--receive", '{"district": 3}'), 0, "yes\n"),
        (("--receive", '{"district": 4}'), 1, "no: receive is district == 3\n"),
        (("--filter", "no2 > 40"), 0, narrowed),
        (("--filter", "no2 > 40 then at_most 1 within 1m"), 0, narrowed),
        (("--filter", "district == 4"), 1, "no: never true: this user receives only district == 3\n"),
        (
            (),
            0,
            'role:    station\npublish: kind == "air", with {"station": "roof"} written into it\n'
            "receive: district == 3\n",
        ),
    ]
    for words, code, said in cases:
        result = user("check", "roof", *words)
        assert (result.exit_code, result.stdout) == (code, said)
    user("disable", "roof")
    assert user("check", "roof", "--receive", '{"district": 3}').stdout == "no: roof is disabled\nyes\n"
    for words in (
        ("--publish", "{"),
        ("--publish", "[1]"),
        ("--publish", '{"a": {"b": [1]}}'),
        ("--filter", "no2 >"),
    ):
        result = user("check", "roof", *words)
        assert (result.exit_code, "Error: " in result.stderr) == (1, True)


@pytest.mark.parametrize("was_good", [True, False])
def test_an_empty_file_of_keys_does_not_block_disabling_a_user(path, cluster, was_good):
    good = keys(public("ES", "ES256")) if was_good else ""
    assert user("add", "anna", "--role", "operator", "--yes").exit_code == 0
    write_users(path, path.read_text() + "tokens: {issuer: i, audience: a, keys: jwks.json}\n")
    path.with_name("jwks.json").write_text(good)
    assert user("enable", "anna").exit_code == 0
    path.with_name("jwks.json").write_text("")
    result = user("disable", "anna")
    assert result.exit_code == 0
    assert f"warning: {path}:" in result.stderr
    assert "not a JWKS" in cluster.failed
    in_force = decode(cluster.control.machine._shared.stored.users.document)
    assert (in_force.users["anna"].disabled, in_force.tokens.keys) == (True, good)


@pytest.mark.parametrize("is_running", [False, True])
def test_check_explains_why_a_user_gets_no_alarms(path, monkeypatch, is_running):
    texts = {"warm": "t > 0 then when t > 8 per truck", "own": "t > 0 then when t > 8 per customer, truck"}
    if is_running:
        listed = [
            {"name": name, "text": text, "of": [], "kind": "defined", "receives": "all"} for name, text in texts.items()
        ]
        admin = SimpleNamespace(conditions=lambda: asyncio.sleep(0, listed))
        monkeypatch.setattr(user_change, "admin_for", lambda _: admin)
    else:
        (path.parents[1] / "mine.yaml").write_text(json.dumps({"data_directory": "data", "conditions": texts}))
    path.parent.mkdir()
    roles = "{acme: {receive: customer == 'acme'}}"
    write_users(path, f"roles: {roles}\nusers: {{acme: {{role: acme, certificate: a}}}}")
    refused, partly, granted = (
        user("check", "acme", "--filter", text)
        for text in ("condition == 'warm'", "condition in ('warm', 'own')", "condition == 'own'")
    )
    assert (refused.exit_code, partly.exit_code, granted.exit_code) == (1, 0, 0)
    assert refused.stdout.startswith("no: ")
    for result in (refused, partly, granted):
        assert ("add customer to the condition's `per`" in result.stdout) == (result is not granted)


def test_a_change_names_the_conditions_that_it_stops(cluster: UserCluster) -> None:
    for name in ("anna", "eva"):
        user("add", name, "--role", "operator")
    cluster.control.machine._conditions._list.define(
        Definition("c", "true", "silent 1h per k", user="eva"), replaces=False
    )
    assert "the condition c is paused" in user("disable", "eva").stderr
    assert "the condition c is removed" in user("remove", "eva").stderr
    assert "condition" not in user("rotate", "anna").stderr

"""Tests of guests: users who are not in the users file and log in with a token or through a directory."""

import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.conditions.definition import check_request
from cluster.errors import ConfigError
from cluster.messages import Users
from cluster.users.directory import DirectoryAnswer, Hook, read_answer
from cluster.users.document import Role, User, encode, users_from
from cluster.users.editing import NEW_FILE, with_user
from cluster.users.gate import DirectoryCheck, Gate, LoggedIn, LoginRefused, LoginRequest
from cluster.users.tokens import TokenValidator
from cluster.wire.frames import Define
from tests.support.users.tokens import NOW_S, keys, public, token
from tests.unit.users.support import DOCUMENT, request, wrong

NOW = NOW_S * 1000


def gate(**changes: Any) -> Gate:
    made = Gate(b"key")
    install(made, 1, **changes)
    return made


def install(made: Gate, version: int, **changes: Any) -> set[str]:
    return made.install(Users(version, encode(msgspec.structs.replace(DOCUMENT, **changes))))


def test_a_token_lets_a_guest_in_with_its_role() -> None:
    made = gate()
    for user in ("", "ana"):
        found = made.login(request(user, token()), NOW)
        assert isinstance(found, LoggedIn)
        assert (found.permission.user, found.permission.role) == ("ana", "district")
        assert (found.client_id, found.ends_ms) == ("ana/1", NOW + 600_000)
    assert made.takes_tokens


def test_a_token_does_not_take_a_name_of_the_file() -> None:
    made = gate()
    assert wrong(made.login(request("", token(sub="boss")), NOW)).endswith("has a secret or a certificate of its own")
    assert wrong(made.login(request("", token(sub="gone")), NOW)) == "the user of the token is disabled"
    assert made.login(request("eva", token()), NOW).permission.user == "ana", "the name beside a token is ignored"
    eva = made.login(request("", token(sub="eva", role=None)), NOW)
    assert isinstance(eva, LoggedIn), "a user without a secret logs in by a token alone, and has the role of the file"
    assert eva.permission.role == "operator"


def test_a_token_must_name_one_role_and_a_name() -> None:
    made = gate()
    for role, count in ((None, 0), ("boss", 0), (["district", "operator"], 2)):
        reason = f"the token names {count} roles of the file, and not one; see `tokens.roles`"
        assert wrong(made.login(request("", token(role=role)), NOW)) == reason
    for name in ("a/b", "#", "kittiwake", ""):
        assert "cannot be the name of a user" in made.login(request("", token(sub=name)), NOW).reason


def test_a_machine_without_pyjwt_refuses_tokens_and_explains_why(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "jwt", None)
    made = gate()
    assert "tokens need PyJWT" in wrong(made.login(request("", token()), NOW))
    assert isinstance(made.login(request("boss", "made"), NOW), LoggedIn)
    assert DOCUMENT.tokens is not None
    with pytest.raises(ConfigError, match="tokens need PyJWT"):
        TokenValidator(DOCUMENT.tokens)


def test_clients_behind_one_address_do_not_lock_each_other_out_by_their_tokens() -> None:
    made = gate()
    for _ in range(100):
        assert wrong(made.login(request("", token(aud="x")), NOW))
    assert isinstance(made.login(request("", token()), NOW), LoggedIn)


def test_an_expired_token_is_reported_as_expired() -> None:
    found = gate().login(request("", token()), NOW + 600_000)
    assert isinstance(found, LoginRefused)
    assert (found.code, found.reason) == ("expired", "the token has expired")


def asked(made: Gate, who: LoginRequest, now_ms: int = NOW) -> DirectoryCheck:
    check = made.login(who, now_ms)
    assert isinstance(check, DirectoryCheck)
    return check


def test_the_directory_is_asked_for_names_that_the_file_does_not_have() -> None:
    made = gate()
    assert wrong(made.login(request("boss", "wrong"), NOW)) == "the secret is wrong or has expired"
    assert wrong(made.login(request("gone", "x"), NOW)) == "the user is disabled"
    assert wrong(made.login(request("eva", "x"), NOW)) == "the secret is wrong or has expired"
    assert wrong(made.login(request("a/b", "x"), NOW)) == "no such user"
    check = asked(made, request("luis", "x"))
    found = made.checked(check, DirectoryAnswer("district", 60), NOW)
    assert isinstance(found, LoggedIn)
    assert (found.permission.role, found.client_id, found.ends_ms) == ("district", "luis/1", None)

    assert isinstance(made.login(request("luis", "x", "/2"), NOW + 59_999), LoggedIn), "the answer holds for a minute"
    asked(made, request("luis", "x"), NOW + 60_000)
    asked(made, request("luis", "y"))


def test_without_an_answer_nobody_comes_in() -> None:
    made = gate()
    check = asked(made, request("luis", "x"))
    for answer in (None, DirectoryAnswer("operator", 9, failure="it answered with status 500")):
        found = made.checked(check, answer, NOW)
        assert isinstance(found, LoginRefused)
        assert (found.code, found.reason) == ("unavailable", "the directory of users does not answer")
    assert wrong(made.checked(check, DirectoryAnswer(), NOW)) == "the directory refuses it"
    assert wrong(made.checked(check, DirectoryAnswer("boss"), NOW)) == "the file has no role 'boss'"
    install(made, 2, hook=None)
    assert wrong(made.checked(check, DirectoryAnswer("district"), NOW)) == "the users have changed meanwhile"
    assert made.permission("luis") is None


def test_guests_end_with_what_has_let_them_in() -> None:
    made = gate()
    luis = made.checked(asked(made, request("luis", "x")), DirectoryAnswer("district", 60), NOW)
    ana, eva = (made.login(request("", token(sub=name)), NOW) for name in ("ana", "eva"))

    def valid(**changes):
        install(made, made.version + 1, **changes)
        return [one.permission.user for one in (luis, ana, eva) if made.permission(one.permission.user, one.guest)]

    other_keys = msgspec.structs.replace(DOCUMENT.tokens, keys=keys(public("RS", "RS256")), roles={"a": "district"})
    assert valid(tokens=other_keys) == ["luis", "ana", "eva"]
    assert valid(tokens=msgspec.structs.replace(DOCUMENT.tokens, audience="x")) == ["luis"]
    assert valid(hook=Hook(url="https://other.example")) == ["ana", "eva"]
    assert valid(roles={"operator": Role()}) == ["eva"]
    assert valid(users={name: User(role="operator", disabled=True) for name in ("luis", "ana")}) == []
    assert valid(users=dict.fromkeys(("luis", "ana", "eva"), DOCUMENT.users["boss"])) == [], "others have the names"
    assert valid(hook=None, tokens=None) == []
    assert made.has_removed("ana", "")


@pytest.mark.parametrize("name", ["f:6f1c1d0e-8a5b-4c3d-9e2f-0a1b2c3d4e5f:ana", "auth0|abc"])
def test_subjects_as_directories_issue_them_are_names(name):
    found = gate().login(request("Ana Ruiz", token(sub=name)), NOW)
    assert (found.permission.user, found.client_id) == (name, f"{name}/1")
    check_request(Define(1, "define", f"{name}/warm"))
    text = with_user(NEW_FILE, name, User(role="operator", disabled=True), "users.yaml")
    assert users_from(text.encode(), "users.yaml", Path()).users[name].disabled


def test_groups_and_several_roles_are_mapped_in_the_order_of_the_file():
    roles = {"operator": "operator", "/d3": "district"}
    made = gate(tokens=msgspec.structs.replace(DOCUMENT.tokens, roles=roles))
    for claim, role in (
        (["/other", "/d3"], "district"),
        (["/d3", "district", "operator"], "operator"),
        (["/d3", "/d3"], "district"),
    ):
        assert made.login(request("", token(role=claim)), NOW).permission.role == role
    assert wrong(made.login(request("", token(role="/other/operator")), NOW))
    with pytest.raises(ConfigError, match=r"u\.yaml:1: tokens\.roles\./d3: no role 'none'"):
        users_from(b"tokens: {issuer: i, audience: a, keys: k, roles: {/d3: none}}", "u.yaml", Path())


def test_with_a_map_the_role_of_another_application_grants_nothing():
    roles = {"broker-admin": "operator", "d3": "district"}
    made = gate(tokens=msgspec.structs.replace(DOCUMENT.tokens, role="realm_access.roles", roles=roles))
    foreign = token(realm_access={"roles": ["offline_access", "uma_authorization", "operator"]})
    assert "`tokens.roles`" in wrong(made.login(request("", foreign), NOW))
    assert "`tokens.roles`" in wrong(made.renew("ana", foreign, NOW))
    assert made.login(request("", token(realm_access={"roles": ["operator", "d3"]})), NOW).permission.role == "district"


def test_without_a_map_the_claim_names_the_role():
    assert gate().login(request("", token(role=["other", "district", "district"])), NOW).permission.role == "district"


def test_the_answers_of_a_directory() -> None:
    assert read_answer(200, b'{"role": "district", "seconds": 3600, "more": 1}') == DirectoryAnswer("district", 3600)
    assert read_answer(200, b'{"role": "district"}') == DirectoryAnswer("district")
    assert read_answer(200, b'{"role": "district", "seconds": 1e300}') == DirectoryAnswer("district", 86_400)
    for status, text in ((200, b'{"role": null}'), (401, b""), (403, b"no"), (404, b"")):
        assert read_answer(status, text) == DirectoryAnswer()
    for status, text in (
        *((500, b'{"role": "district"}'), (302, b""), (200, b""), (200, b"{}"), (200, b'{"role": 1}')),
        *((200, b'{"role": "district", "seconds": -1}'), (200, b'{"role": "\xff"}'), (204, b"")),
    ):
        assert read_answer(status, text).failure


@pytest.mark.parametrize(
    ("text", "mistake"),
    [
        ("url: ftp://city.example/", "url: 'ftp://city.example/' is not a URL such as https://"),
        ("url: directory", "url: 'directory' is not a URL"),
        (
            "url: http://directory.city.example/",
            "url: the secrets of users would go to directory.city.example",
        ),
        ("url: https://a:b@city.example/", "url: it has a user or a fragment"),
        ("url: https://city.example:x/", "url: Port could not be cast"),
        ("url: https://city.example/é", "url: it has a character that is not allowed in a request"),
        ('url: https://city.example/\n  token: "a\\r\\nb"', "token: it has a character that is not allowed"),
        ("url: https://city.example/\n  ca: none.pem", "ca: none.pem: No such file or directory"),
        ("url: https://city.example/\n  ca: empty.pem", "ca: the file has no certificate in PEM"),
        ("uri: x", "uri: no such key (did you mean url?)"),
    ],
)
def test_a_mistake_in_the_file_is_reported(tmp_path: Path, text: str, mistake: str) -> None:
    (tmp_path / "empty.pem").write_text("")
    with pytest.raises(ConfigError) as raised:
        users_from(f"hook:\n  {text}\n".encode(), "users.yaml", tmp_path)
    assert f"users.yaml:{2 + text.count(chr(10))}: hook.{mistake}" in str(raised.value)

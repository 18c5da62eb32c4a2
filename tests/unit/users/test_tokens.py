"""Tests of validating an identity provider's tokens, using generated keys and each kind of invalid token."""

import random
from pathlib import Path
from typing import Any

import jwt
import pytest

from cluster.errors import ConfigError
from cluster.users.document import users_from
from cluster.users.tokens import TokenError, TokenHolder
from tests.support.users.tokens import CLAIMS, NOW_S, judge, keys, public, token, unsigned


def test_a_token_carries_user_role_expiry_and_key() -> None:
    (key,) = judge().digests
    validator = judge(keys(public("ES2", "ES256"), public("ES", "ES256", kid="one")))
    assert validator.validate(token(), NOW_S * 1000) == TokenHolder("ana", ("district",), (NOW_S + 600) * 1000, key)


@pytest.mark.parametrize(("name", "algorithm"), [("RS", "RS256"), ("RS", "PS384"), ("ES", "ES256"), ("Ed", "EdDSA")])
@pytest.mark.parametrize("named", [True, False])
def test_each_kind_of_key_works_with_and_without_names(name: str, algorithm: str, named: bool) -> None:
    entry = public(name, algorithm, **({"kid": "k", "alg": algorithm, "use": "sig"} if named else {}))
    entry = entry if named else {part: value for part, value in entry.items() if part not in ("alg", "key_ops")}
    other = public(f"{name} of others", algorithm)
    made = judge(keys(other, entry, "no key", {"kty": "RSA"}), algorithms=(algorithm,))
    assert made.validate(token(name, algorithm, "k" if named else None), NOW_S * 1000).user == "ana"


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"iss": "https://login.city.example/realms/other"}, "Invalid issuer"),
        ({"iss": None}, 'missing the "iss" claim'),
        ({"aud": "another broker"}, "Audience doesn't match"),
        ({"aud": None}, 'missing the "aud" claim'),
        ({"exp": None}, 'missing the "exp" claim'),
        ({"exp": "soon"}, "its exp is not a timestamp"),
        ({"exp": float("inf")}, "its exp is not a timestamp"),
        ({"exp": True}, "its exp is not a timestamp"),
        ({"iat": NOW_S + 60}, "not valid yet, as its iat says"),
        ({"nbf": NOW_S + 60}, "not valid yet, as its nbf says"),
        ({"sub": None}, "its sub is not text"),
        ({"sub": 7}, "Subject must be a string"),
    ],
)
def test_an_invalid_token_is_refused_with_the_reason(changed: dict[str, Any], reason: str) -> None:
    with pytest.raises(TokenError, match=reason) as raised:
        judge().validate(token(**changed), NOW_S * 1000)
    assert not raised.value.is_over


def test_a_token_ends_to_the_second() -> None:
    assert judge().validate(token(), (NOW_S + 600) * 1000 - 1)
    with pytest.raises(TokenError, match="the token has expired") as raised:
        judge().validate(token(), (NOW_S + 600) * 1000)
    assert raised.value.is_over


def test_the_token_does_not_choose_how_it_is_checked() -> None:
    text = keys(public("ES", "ES256", kid="one"), public("RS", "RS256", kid="two"), {"kty": "oct", "k": "c2VjcmV0"})
    made = judge(text)
    forged = jwt.encode(CLAIMS, jwt.Key.load("c" * 64, "HS256"), headers={"kid": "one"})
    for sent in (
        *(unsigned({"alg": "none"}), unsigned({"alg": "None", "kid": "one"}), unsigned({"alg": "ES256", "kid": "one"})),
        *(forged, token("ES of others"), token("RS", "RS384", "two"), token("RS", "RS256", "one")),
        token()[:-4] + "AAAA",
    ):
        with pytest.raises(TokenError, match="the token is not valid"):
            made.validate(sent, NOW_S * 1000)


def test_whatever_comes_as_a_token_ends_in_one_error() -> None:
    rng = random.Random(1)
    good = token()
    made = judge()
    for _ in range(3000):
        text = list(good)
        for _ in range(rng.choice((1, 1, 2, 30))):
            place = rng.randrange(len(text))
            text[place : place + rng.randint(0, 3)] = rng.choice(("", ".", "=", "A", "é", "\0", "\ud800", "eyJ", "-"))
        if "".join(text) != good:
            with pytest.raises(TokenError):
                made.validate("".join(text), NOW_S * 1000)


def test_the_role_may_lie_deeper_and_in_a_list() -> None:
    deep = judge(role="realm_access.roles").validate(
        token(realm_access={"roles": ["offline_access", "district", 7]}), NOW_S * 1000
    )
    assert deep.roles == ("offline_access", "district")
    named = judge(role="https://city.example/role").validate(token(**{"https://city.example/role": "x"}), NOW_S * 1000)
    assert named.roles == ("x",)
    assert judge(role="none.at.all").validate(token(), NOW_S * 1000).roles == ()


@pytest.mark.parametrize(
    ("text", "algorithms", "mistake"),
    [
        ("", "[RS256]", 'keys: the file is not a JWKS of the form {"keys": [...]}'),
        ('{"keys": 5}', "[RS256]", "keys: the file is not a JWKS"),
        (keys(), "[RS256]", "keys: none of them is a public key for RS256"),
        (keys({"kty": "oct", "k": "c2VjcmV0"}), "[RS256]", "keys: none of them is a public key for RS256"),
        (keys(), "[HS256]", "algorithms: HS256; known are RS256"),
        (keys(), "[none]", "algorithms: none; known are RS256"),
        (keys(), "[]", "algorithms: none; known are RS256"),
    ],
)
def test_a_mistake_in_the_file_is_reported(tmp_path: Path, text: str, algorithms: str, mistake: str) -> None:
    (tmp_path / "jwks.json").write_text(text)
    section = f"tokens:\n  issuer: i\n  audience: a\n  algorithms: {algorithms}\n  keys: jwks.json\n"
    with pytest.raises(ConfigError) as raised:
        users_from(section.encode(), "users.yaml", tmp_path)
    assert f"users.yaml:{4 if mistake.startswith('algo') else 5}: tokens.{mistake}" in str(raised.value)


def test_the_keys_travel_with_the_users(tmp_path: Path) -> None:
    text = keys(public("ES", "ES256"))
    (tmp_path / "jwks.json").write_text(text)
    document = users_from(b"tokens: {issuer: i, audience: a, keys: jwks.json}", "users.yaml", tmp_path)
    assert document.tokens is not None
    assert document.tokens.keys == text


def test_a_damaged_key_is_skipped_whatever_the_library_raises(monkeypatch):
    def strict(entry, algorithm, read=jwt.PyJWK):
        if entry.get("kid") == "damaged":
            raise ValueError("Invalid EC key.")
        return read(entry, algorithm)

    monkeypatch.setattr(jwt, "PyJWK", strict)
    good = public("ES", "ES256", kid="one")
    made = judge(keys(good | {"kid": "damaged"}, good | {"x": 5}, good | {"x": good["y"]}, good))
    assert made.validate(token(), NOW_S * 1000).user == "ana"

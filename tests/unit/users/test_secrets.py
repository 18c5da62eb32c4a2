"""Tests of hashing and verifying stored secrets."""

import re

import pytest

from cluster.users.secrets import StoredSecret, made_secret, parse_secret, stored_password, stored_secret


def test_a_made_secret_is_known_by_its_hash() -> None:
    secret = made_secret(bytes(range(20)))
    assert secret == "aaaqeayeaudaocajbifqydiob4ibceqt"
    kept = stored_secret(secret)
    assert str(kept).startswith("sha256:")
    assert secret not in str(kept)
    assert parse_secret(str(kept)) == kept
    assert kept.matches(secret)
    assert not kept.is_slow
    assert not kept.matches(secret[:-1])
    assert not kept.matches("")


@pytest.mark.full
def test_a_chosen_password_is_known_by_its_hash() -> None:
    kept = stored_password("contraseña", bytes(16))
    assert str(kept).startswith("scrypt:15:8:3:AAAAAAAAAAAAAAAAAAAAAA:")
    assert parse_secret(str(kept)) == kept
    assert kept.is_slow
    assert kept.matches("contrasen\u0303a")  # decomposed Unicode, as some keyboards produce
    assert not kept.matches("contrasena")


def test_the_end_of_a_secret_is_kept() -> None:
    kept = stored_secret("x")._replace(until_ms=1_798_147_800_000)
    assert str(kept).endswith(" until 2026-12-24T21:30:00Z")
    assert parse_secret(str(kept)) == kept
    later = parse_secret(str(kept).replace("Z", "+01:00"))
    assert later.until_ms == 1_798_147_800_000 - 3_600_000
    assert parse_secret(str(kept).replace("Z", "")) == kept


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("hunter2", "neither sha256:... nor scrypt:..."),
        ("sha256:00", "sha256 has 64 hexadecimal digits"),
        ("scrypt:15:8:3:AAAA", "scrypt:LOG2N:R:P:SALT:HASH has other parts"),
        ("scrypt:16:8:1:AAAAAAAAAAAAAAAAAAAAAA:" + "A" * 43, "a cost of 16:8:1, the limit is 15:8:3"),
        ("scrypt:15:9:1:AAAAAAAAAAAAAAAAAAAAAA:" + "A" * 43, "a cost of 15:9:1, the limit is 15:8:3"),
        ("scrypt:0:8:1:AAAAAAAAAAAAAAAAAAAAAA:" + "A" * 43, "a cost of 0:8:1, the limit is 15:8:3"),
        ("scrypt:15:8:3:AAAA:" + "A" * 43, "scrypt has a salt of 8 to 64 bytes and a hash of 32"),
        ("scrypt:15:8:3:AAAAAAAAAAAAAAAAAAAAAA:A!" + "A" * 41, "scrypt's salt and hash are in base64url"),
        ("scrypt:15:8:3:AAAAAAAAAAAAAAAAAAAAAA:A", "scrypt's salt and hash are in base64url"),
    ],
)
def test_what_is_no_secret_is_refused_without_being_repeated(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=re.escape(reason)) as raised:
        parse_secret(text)
    assert text not in str(raised.value)


def test_a_secret_is_never_shown_by_its_record() -> None:
    assert "hunter2" not in repr(stored_secret("hunter2"))
    assert isinstance(stored_secret("hunter2"), StoredSecret)

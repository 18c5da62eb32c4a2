"""Tests of login: which clients are admitted, and what a refusal reveals to the client."""

from typing import Any

from cluster.messages import Users
from cluster.users import budgets
from cluster.users.document import Role, User, UsersDocument, encode
from cluster.users.gate import NOBODY, Gate, LoggedIn, LoginRefused, PasswordCheck
from cluster.users.permission import EVERYTHING_ALLOWED
from cluster.users.secrets import StoredSecret, _hash, stored_secret
from tests.unit.users.support import NOW, request, wrong


def cheap_password(password: str) -> str:
    """Hash a password in the users file's format, with the lowest cost parameters."""
    return str(StoredSecret(_hash(password, bytes(8), (1, 1, 1)), bytes(8), (1, 1, 1)))


def users(version: int = 1, **changes: User | None) -> Users:
    everybody: dict[str, User | None] = {
        "pza": User(role="sensor", secrets=(str(stored_secret("made")),)),
        "maria": User(role="district", secrets=(cheap_password("chosen"), str(stored_secret("made too")))),
        "away": User(role="district", secrets=(str(stored_secret("made")),), disabled=True),
        "gateway": User(role="sensor", certificate="gateway.city.example"),
        "old-gateway": User(role="sensor", certificate="old.city.example", disabled=True),
    } | changes
    roles = {"sensor": Role(publish="all"), "district": Role(receive="district == 3")}
    return Users(version, encode(UsersDocument(roles, {name: user for name, user in everybody.items() if user})))


def gate(**changes: User | None) -> Gate:
    made = Gate(b"key")
    made.install(users(**changes))
    return made


def test_without_users_everybody_may_do_everything() -> None:
    made = Gate()
    assert made.is_open
    assert made.login(request("anybody", "", "lab"), NOW) == LoggedIn(EVERYTHING_ALLOWED, "lab")
    assert made.permission("anybody") is EVERYTHING_ALLOWED


def test_a_secret_lets_its_user_in() -> None:
    made = gate()
    found = made.login(request("pza", "made"), NOW)
    assert isinstance(found, LoggedIn)
    assert (found.permission.user, found.permission.role, found.client_id) == ("pza", "sensor", "pza/1")
    assert found.permission is made.permission("pza")


def test_every_wrong_login_is_refused_with_one_text() -> None:
    made = gate()
    assert wrong(made.login(request("nobody", "made"), NOW)) == "no such user"
    assert wrong(made.login(request("pza", "wrong"), NOW)) == "the secret is wrong or has expired"
    assert wrong(made.login(request("away", "made"), NOW)) == "the user is disabled"
    assert wrong(made.login(request("pza", ""), NOW)) == "no password, and the certificate ''"
    assert wrong(made.login(request("gateway", "made"), NOW)) == "the secret is wrong or has expired"
    check = made.login(request("maria", "wrong"), NOW)
    assert isinstance(check, PasswordCheck)
    assert wrong(made.checked(check, check.run(), NOW)) == "the password is wrong"
    nobody = made.login(request("", ""), NOW)
    assert isinstance(nobody, LoginRefused)
    assert (nobody.code, nobody.reason) == ("login", NOBODY)


def test_a_password_is_checked_once_and_then_remembered() -> None:
    made = gate()
    check = made.login(request("maria", "chosen"), NOW)
    assert isinstance(check, PasswordCheck)
    assert isinstance(made.checked(check, check.run(), NOW), LoggedIn)
    assert isinstance(made.login(request("maria", "chosen"), NOW), LoggedIn)
    assert isinstance(made.login(request("maria", "made too"), NOW), LoggedIn)
    assert isinstance(made.login(request("maria", "other"), NOW), PasswordCheck)

    made.install(users(2, maria=User(role="district", secrets=(cheap_password("new"),))))
    again = made.login(request("maria", "chosen"), NOW)
    assert isinstance(again, PasswordCheck)
    assert again.run() is None


def test_a_user_that_changes_during_the_check_is_checked_again() -> None:
    for change, reason in (
        (None, "the user has changed meanwhile"),
        (User(role="district", secrets=(cheap_password("chosen"),), disabled=True), "the user has changed meanwhile"),
        (User(role="district", secrets=(cheap_password("other"),)), "the user has changed meanwhile"),
    ):
        made = gate()
        check = made.login(request("maria", "chosen"), NOW)
        assert isinstance(check, PasswordCheck)
        made.install(users(2, maria=change))
        assert wrong(made.checked(check, check.run(), NOW)) == reason
    made.install(Users(0, b""))
    assert made.checked(check, None, NOW) == LoggedIn(EVERYTHING_ALLOWED, "/1")


def test_a_rotated_secret_ends_in_time() -> None:
    old, new = stored_secret("old")._replace(until_ms=NOW + 1000), stored_secret("new")
    made = gate(pza=User(role="sensor", secrets=(str(old), str(new))))
    assert isinstance(made.login(request("pza", "old"), NOW + 999), LoggedIn)
    assert wrong(made.login(request("pza", "old"), NOW + 1000))
    assert isinstance(made.login(request("pza", "new"), NOW + 1000), LoggedIn)


def test_a_certificate_lets_its_user_in_without_a_secret() -> None:
    made = gate()
    for user in ("", "gateway"):
        found = made.login(request(user, "", certificate_name="gateway.city.example"), NOW)
        assert isinstance(found, LoggedIn)
        assert found.client_id == "gateway/1"
    for user, name in (("pza", "gateway.city.example"), ("", "city.example"), ("", "old.city.example")):
        assert wrong(made.login(request(user, "", certificate_name=name), NOW))


def test_a_client_id_belongs_to_the_user_whose_name_it_begins_with() -> None:
    made = gate()
    for client_id in ("pza", "pza/1", "pza/a/b"):
        found = made.login(request("pza", "made", client_id), NOW)
        assert isinstance(found, LoggedIn)
        assert found.client_id == client_id
    for client_id in ("lab", "pzax", "pza2/1", "maria/1", "PZA", "pza\u200b/1"):
        refused = made.login(request("pza", "made", client_id), NOW)
        assert isinstance(refused, LoginRefused)
        assert (refused.code, refused.reason) == (
            "client_id",
            "user 'pza' may use the client ids 'pza' and 'pza/...'",
        )
    long = made.login(request("pza", "made", "/" + "x" * 125), NOW)
    assert isinstance(long, LoginRefused)
    assert long.code == "client_id"


def test_who_guesses_is_no_longer_listened_to_and_others_are() -> None:
    made = gate()
    for number in range(budgets.FAILURES):
        assert wrong(made.login(request("pza", f"guess {number}"), NOW)) == "the secret is wrong or has expired"
    assert wrong(made.login(request("pza", "made"), NOW)) == "too many failed logins from its address"
    assert isinstance(made.login(request("pza", "made", address="192.0.2.2"), NOW), LoggedIn)
    assert isinstance(made.login(request("maria", "made too"), NOW), LoggedIn)
    later = NOW + budgets.FAILURES_MS // budgets.FAILURES
    assert isinstance(made.login(request("pza", "made"), later), LoggedIn)


def test_a_stale_device_does_not_lock_out_the_others_behind_its_address():
    made = gate()
    for _ in range(3 * budgets.FAILURES):
        assert wrong(made.login(request("pza", "stale"), NOW))
    assert isinstance(made.login(request("pza", "made"), NOW), LoggedIn)
    made.install(users(2, pza=User(role="sensor", secrets=(str(stored_secret("stale")),))))
    assert isinstance(made.login(request("pza", "stale"), NOW), LoggedIn), "what was wrong can become right"


def test_a_clock_that_was_set_back_locks_nobody_out_for_long() -> None:
    made = gate()
    for number in range(budgets.FAILURES):
        made.login(request("pza", f"guess {number}"), NOW)
    assert wrong(made.login(request("pza", "made"), NOW - 3_600_000))
    assert isinstance(made.login(request("pza", "made"), NOW - 3_600_000 + budgets.FAILURES_MS), LoggedIn)


def test_what_guessers_leave_behind_is_bounded(monkeypatch: Any) -> None:
    monkeypatch.setattr(budgets, "FAILING_MAX", 10)
    made = gate()
    for number in range(100):
        made.login(request(f"guess{number}", "x"), NOW)
    assert len(made._failures._buckets) == 10
    for number in range(10):
        made.login(request("guess", "x"), NOW + budgets.FAILURES_MS + number)
    assert len(made._failures._buckets) == 1, "what is forgiven is forgotten"


def test_a_change_names_those_whose_permission_is_another_one() -> None:
    made = Gate()
    assert made.install(users()) == {"", "pza", "maria", "away", "gateway", "old-gateway"}
    before = made.permission("pza")
    assert made.install(users(2)) == set()
    assert made.permission("pza") is before
    assert made.install(users(3, pza=User(role="sensor", secrets=(str(stored_secret("new")),)))) == set()

    assert made.install(users(4, pza=None, lab=User(role="district", certificate="lab"))) == {"pza", "lab"}
    assert made.permission("pza") is None
    assert made.has_removed("pza", "")
    assert made.install(users(5, lab=User(role="district", certificate="lab", disabled=True))) == {"pza", "lab"}
    assert made.permission("lab") is None
    assert not made.has_removed("lab", "")
    assert made.version == 5
    assert made.install(Users(0, b"")) == {"", "pza", "maria", "away", "gateway", "old-gateway", "lab"}


def test_a_change_of_a_role_concerns_all_its_users() -> None:
    made = gate()
    before = made.permission("maria")
    document = UsersDocument(
        {"sensor": Role(publish="all"), "district": Role(receive="district == 4")},
        {"pza": User(role="sensor", certificate="a"), "maria": User(role="district", certificate="b")},
    )
    assert made.install(Users(2, encode(document))) == {"maria", "gateway"}
    assert made.permission("maria") != before


def test_a_secret_does_not_show_in_what_is_logged() -> None:
    made = gate()
    check = made.login(request("maria", "hunter2"), NOW)
    assert isinstance(check, PasswordCheck)
    shown = repr((check, request("maria", "hunter2"), made.login(request("pza", "hunter2"), NOW)))
    assert "hunter2" not in shown

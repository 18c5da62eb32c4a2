"""Small helpers that the tests in this folder share."""

from typing import Any

from cluster.users.directory import Hook
from cluster.users.document import Role, User, UsersDocument
from cluster.users.gate import WRONG, LoginRefused, LoginRequest
from cluster.users.permission import Permission
from cluster.users.secrets import stored_secret
from cluster.users.tokens import Tokens
from tests.support.users.tokens import ISSUER, keys, public

NOW = 1_800_000_000_000


def request(user: str, password: str, client_id: str = "/1", **more: Any) -> LoginRequest:
    return LoginRequest(user, password, client_id, **{"address": "192.0.2.1", **more})


def wrong(found: object) -> str:
    """Assert that the client received only the generic login error, and return the reason logged for operators."""
    assert isinstance(found, LoginRefused)
    assert (found.code, found.reason) == ("login", WRONG)
    return found.logged_reason


HOOK = Hook(url="https://directory.city.example/login")
DOCUMENT = UsersDocument(
    {"district": Role(receive="district == 3"), "operator": Role(publish="all", receive="all")},
    {
        "boss": User(role="operator", secrets=(str(stored_secret("made")),)),
        "gone": User(role="district", disabled=True),
        "eva": User(role="operator"),
    },
    Tokens(issuer=ISSUER, audience="kittiwake", keys=keys(public("ES", "ES256", kid="one"))),
    HOOK,
)


def permission(user: str = "pza", **role: Any) -> Permission:
    return Permission(user, "r", Role(**role))

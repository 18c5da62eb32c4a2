"""The users of the production load: a login for each device, which may publish only below its own topic."""

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from cluster.users.secrets import StoredSecret, made_secret, stored_secret

SECRET = made_secret(bytes(20))
USERS: dict[str, dict[str, Any]] = {
    "roles": {"all": {"publish": "all", "receive": "all"}},
    "users": {"fleet": {"role": "all", "secrets": [str(stored_secret(SECRET))]}},
}
"""The unrestricted login of the subscribers."""
DEVICE_ROLE = {"publish": 'topic matches "devices/{user}/#"', "receive": 'topic == "devices/{user}/set"'}
ITERATIONS = 101
"""The default of `mosquitto_passwd`."""


def device_login(client: int) -> tuple[str, str]:
    """Return a device's user name and password."""
    return f"device-{client}", made_secret(client.to_bytes(20))


def _hashed(name: str, password: str) -> str:
    """Return a password's hash in Mosquitto's form, which Kittiwake reads too."""
    salt = hashlib.sha256(name.encode()).digest()[:12]
    digest = hashlib.pbkdf2_hmac("sha512", password.encode(), salt, ITERATIONS)
    return str(StoredSecret(digest, salt, iterations=ITERATIONS))


def users_document(devices: Iterable[int]) -> dict[str, Any]:
    """Return Kittiwake's users file for the subscribers and these devices."""
    logins = map(device_login, devices)
    users = {name: {"role": "device", "secrets": [_hashed(name, password)]} for name, password in logins}
    return {"roles": USERS["roles"] | {"device": DEVICE_ROLE}, "users": USERS["users"] | users}


def mosquitto_settings(devices: Iterable[int], directory: str) -> str:
    """Write the same users as a password file and an ACL, and return the settings that name them."""
    logins = [("fleet", SECRET), *map(device_login, devices)]
    passwords, acl = Path(directory, "passwords"), Path(directory, "acl")
    passwords.write_text("".join(f"{name}:{_hashed(name, password)}\n" for name, password in logins))
    # Without content filters, a topic's first level names the subscriber's range.
    acl.write_text("pattern write +/%u/#\npattern read devices/%u/set\nuser fleet\ntopic readwrite #\n")
    return f"password_file {passwords}\nacl_file {acl}\n"

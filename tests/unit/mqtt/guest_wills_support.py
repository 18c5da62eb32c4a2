"""The helpers that `test_guest_wills.py` shares with other test modules."""

import msgspec

from cluster.messages import OperatorRequest
from cluster.users.document import Role, encode
from tests.unit.users.support import DOCUMENT

ROLES = {**DOCUMENT.roles, "lamp": Role(publish="topic == 'lamp/state'")}


def install(world, **changes):
    document = encode(msgspec.structs.replace(DOCUMENT, **{"roles": ROLES, **changes}))
    world.assembly.request(OperatorRequest("users", msgspec.json.encode({"document": document})))
    world.wait(1)

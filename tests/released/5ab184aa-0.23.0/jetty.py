"""What the scripts of this folder share. Importing it also makes `pier` of f96277a3 and `support` of bed5258 importable."""

import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "f96277a3-0.22.0"))

from pier import PREVIOUS, Harbour, depot  # noqa: E402, F401
from support import Device, secret_of  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack
READERS = ("boss", "device")
"""The users with a persistent MQTT session. The role of the first has the policy `block`."""


def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


async def reader(broker: Harbour, user: str) -> Device:
    return await Device.connect(broker.mqtt, "reader", user, secret_of(user), kept=True)

"""What the scripts of this folder share. Importing it also makes `slipway` of 8fa761ec and `support` of bed5258 importable."""

import sys
from pathlib import Path

sys.dont_write_bytecode = True
HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "8fa761ec-0.24.0"))

from slipway import PREVIOUS, Harbour, depot  # noqa: E402, F401
from support import write  # noqa: E402

DATA = depot.DATA = HERE / "data"  # for the earlier scripts that pack and unpack
GONE, RETURNING = ([f"{session}-{kind}-{n}" for session in ("clean", "persistent") for n in range(2)] for kind in ("gone", "returns"))
"""The devices that are connected with a will at the crash; the number is their worker."""
MISSING = ("returning", "replaced")
"""The users with a queue who are missing at the crash. The second comes back with another id."""


def config(name: str) -> str:
    return (HERE / "configs" / name).read_text(encoding="utf-8")


async def set_users(broker: Harbour, text: str) -> None:
    """Replace the users, as an operator does who edits their file."""
    if "store:" in broker.file.read_text(encoding="utf-8"):
        write(file := broker.file.parent.parent / "users.yaml", text)
        await broker.command("user", "apply", file, "--force")
    else:
        write(broker.file.parent / "data" / "users.yaml", text)

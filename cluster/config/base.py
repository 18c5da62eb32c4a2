"""The base class of the configuration's sections, and the types of value that several of them use."""

from typing import Annotated

import msgspec
from msgspec import Meta

Port = Annotated[int, Meta(ge=0, le=65535)]
Positive = Annotated[int, Meta(ge=1)]
File = Annotated[str, "file"]
"""The path of a file. Loading resolves it against the configuration's folder, and a backup includes the file."""


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of all configuration sections. Rejects unknown keys, so that misspellings are reported."""

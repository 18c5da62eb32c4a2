"""The files that the users' file names: the keys of a token issuer, and the authorities of a directory.

Other programs write them, and a failed download leaves one empty. That must not keep an operator from disabling a user,
nor the cluster from starting. So the last good text of each file can take its place.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from cluster.errors import ConfigError


class DamagedFileError(ConfigError):
    """A named file is missing, or has nothing usable."""


@dataclass(slots=True)
class NamedFiles:
    """What one reading of the users' file knows and finds out about the files that it names.

    last_good: texts by issuer or directory URL, so that one's keys are never used for another; updated by the reading.
    is_strict: a damaged file without a last good text is an error. Otherwise it only keeps its guests out.
    paths:     the files that were read, or missing.
    damage:    a message for each damaged file.
    """

    last_good: dict[str, str] = field(default_factory=dict)
    is_strict: bool = True
    paths: list[str] = field(default_factory=list)
    damage: list[str] = field(default_factory=list)

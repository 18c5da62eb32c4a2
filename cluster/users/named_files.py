"""Fallback for the files that the users file refers to: token signing keys and the directory's CA certificates.

Other programs write these files, and a failed download can leave one empty. That must not stop an operator from
disabling a user or the cluster from starting, so the last good contents are used instead.
"""

from dataclasses import dataclass, field

from cluster.errors import ConfigError


class DamagedFileError(ConfigError):
    """A file that the users file refers to is missing or has no usable content."""


@dataclass(slots=True)
class NamedFiles:
    """The inputs and results of loading the files that the users file refers to."""

    last_good: dict[str, str] = field(default_factory=dict)
    """Each file's last usable contents, by token issuer or directory URL. Loading the files updates it."""
    is_strict: bool = True
    """Whether to raise an error for a damaged file that has no last good copy.

    If False, only the login method that needs the file is disabled.
    """
    reads_files: bool = field(default=True, kw_only=True)
    """If False, `last_good` provides the contents. For users in a store, whose files may be on another machine."""
    paths: list[str] = field(default_factory=list)
    """All referenced paths, including missing ones."""
    damage: list[str] = field(default_factory=list)  # a warning for each damaged file

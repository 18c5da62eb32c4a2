"""Reads the privacy rules from the section `privacy` of a YAML file, and again whenever the file changes.

An invalid section keeps the rules that are in force. Before the first valid section there are none, and nothing leaves.
"""

import asyncio
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from actors.broker.process.beat import until_next
from actors.broker.storage.damage import read_checked
from cluster.config import read_lines, settings_from
from cluster.errors import ConfigError
from cluster.helpers.files import replace_file, stamp_of
from cluster.uplink.privacy.settings import PrivacySettings

if TYPE_CHECKING:
    from cluster.uplink.privacy.rules import Privacy

SECTION = "privacy"
SALT_FILE = "privacy.salt"
POLL_S = 0.25
"""Interval between checks of the file. A change is read once it has lasted this long, so an editor can finish."""


def site_salt(directory: Path) -> bytes:
    """Return the secret with which the privacy rules hash keys. The first call creates it in the data directory."""
    path = directory / SALT_FILE
    while not (salt := read_checked(path)):
        replace_file(path, secrets.token_hex(16).encode(), keeps_owner=True)
    return salt


class PrivacyFile:
    """The privacy rules in a file. Without a file, or without the section at the start, everything may leave.

    Args:
        needs_section: Whether a file without the section is invalid from the start.

    Attributes:
        settings: The last valid section, or None if there has been none.
        error: Why the file's present section is not in force, or "" if it is.
    """

    def __init__(self, path: Path | None, *, needs_section: bool = False) -> None:
        self._path = path
        self.settings: PrivacySettings | None = None if path else PrivacySettings()
        self.error = ""
        self._needs_section = needs_section
        self._privacy: Privacy | None = None
        if path is not None:
            self._read(path)

    def _read(self, path: Path) -> None:
        self._stamp = stamp_of(path)
        try:
            lines = read_lines(path)
            document = lines.value if isinstance(lines.value, dict) else {}
            self._needs_section |= SECTION in document  # once seen, a section that vanishes is an error
            if self._needs_section and document.get(SECTION) is None:  # perhaps the file is truncated
                raise ConfigError(f"{path}: {SECTION} is missing or empty; `{SECTION}: {{}}` lets everything leave")
            self.settings = settings_from(document.get(SECTION, {}), PrivacySettings, str(path), lines, (SECTION,))
            self.error = ""
        except ConfigError as error:
            self._needs_section = True
            self.error = str(error)

    def compiled(self, compile_rules: Callable[[PrivacySettings], Privacy]) -> Privacy | None:
        """Compile the last valid section, or return None if there has been none."""
        self._privacy = None if self.settings is None else compile_rules(self.settings)
        return self._privacy

    def problems(self) -> list[str]:
        """Return one line for each thing that the owner must fix."""
        effect = "nothing leaves until it is fixed" if self.settings is None else "the previous rules stay in force"
        refusals = {} if self._privacy is None else self._privacy.refusals
        return [
            *([f"THE PRIVACY RULES ARE INVALID, {effect}: {self.error}"] if self.error else []),
            *(f"THE RESULTS OF {name!r} STAY ON THE SITE: {reason}" for name, reason in refusals.items()),
        ]

    async def follow(
        self,
        compile_rules: Callable[[PrivacySettings], Privacy],
        install: Callable[[Privacy], None],
        report: Callable[[str], None],
    ) -> None:
        """Install each new version of the rules, and report it or its problems, until cancelled."""
        seen = None
        while self._path is not None:
            await asyncio.sleep(until_next(POLL_S))
            if seen != (seen := stamp_of(self._path)) or seen == self._stamp:
                continue  # the file is still changing, or this version has been read
            former = repr(self.settings)  # repr, because 1 == True
            self._read(self._path)
            if repr(self.settings) != former and (privacy := self.compiled(compile_rules)) is not None:
                install(privacy)
                report(f"{self._path} has changed, and its privacy rules are now in effect")
            for line in self.problems():
                report(line)

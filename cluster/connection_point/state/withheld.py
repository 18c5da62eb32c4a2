"""Counts and reports the whole messages that `whole_messages.py` withholds."""

from dataclasses import dataclass, field
from typing import Final

LOGGED_MAX: Final = 1000
"""Maximum number of pairs of a receiver and a topic that are logged."""
_QUOTED_CHARACTERS: Final = 200


@dataclass(slots=True)
class WithheldMessages:
    count: int = 0
    _notices: list[str] = field(default_factory=list)
    _logged: set[int] = field(default_factory=set)

    def record(self, receiver: str, topic: str) -> None:
        """Count a message, and log the first one for each receiver and topic. `receiver` is as in "the user 'ana'"."""
        self.count += 1
        if len(self._logged) < LOGGED_MAX and (key := hash((receiver, topic))) not in self._logged:
            self._logged.add(key)
            self._notices.append(
                f"topic {topic[:_QUOTED_CHARACTERS]!r}: a message that is not split was withheld from {receiver}, "
                "because the role's `receive` is not known to be true for all of its readings"
                + "; further ones are only counted"
                * (len(self._logged) == LOGGED_MAX)
            )

    def take_notices(self) -> list[str]:
        """Remove and return the lines for the log."""
        notices, self._notices = self._notices, []
        return notices

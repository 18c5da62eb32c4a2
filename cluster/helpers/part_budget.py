"""Decides how much of a batch a slice handles at once, so that it sends its heartbeats and serves its clients in time.

A slice *estimates* the work from counts, such as verified filters or readings for rules. The estimate is thus right
for the first batch after the filters or the readings have changed, which no earlier measurement could be. The shell
*measures* each part and each slow batch (`Timed`), which corrects the estimate for this machine and these filters.
"""

PART_NS = 50_000_000
"""The time that one part of a batch should take. Smaller parts would make the later layers less efficient."""
SLOWNESS_MIN, SLOWNESS_MAX = 0.5, 1000
"""The bounds of the measured time per estimated time. The lower one limits the harm if the next batch is different."""


class PartBudget:
    def __init__(self) -> None:
        self.limit_ns = PART_NS
        """The estimated work that takes PART_NS."""
        self.estimated_ns = 0
        """The estimated work of the latest batch or part, which the slice sets."""

    def timed(self, spent_ns: int) -> None:
        """Correct the limit by the time that the latest batch or part has taken.

        One measurement replaces the former. If a pause has distorted it, the next batch is divided and measured too.
        """
        slowness = min(max(spent_ns / max(self.estimated_ns, 1), SLOWNESS_MIN), SLOWNESS_MAX)
        self.limit_ns = round(PART_NS / slowness)

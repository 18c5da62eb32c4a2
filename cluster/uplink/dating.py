"""Dates the readings of a gateway whose clock may be wrong.

A Raspberry Pi has no clock while it is off: it starts in 1970 or at its last shutdown, and jumps when it reaches a time
server. So a reading is stored with the number of the machine's boot and the uptime, which never jumps. The offset from
uptime to Unix time is learnt from upstream, for each boot, and added only when the reading is sent.

A boot that ended without contact lies between the end of the previous boot and the start of the next. Its readings
keep the machine's own time if that is possible, and carry the largest error that this could have. For example,
a boot that ran for an hour between 10:00 and 15:00, with its clock in 1970, is taken to start at 12:00, ± 2 hours.
"""

from typing import NamedTuple

import msgspec

STEP_US = 1_000_000
"""Clocks that differ by less than this count as equal."""
PLAUSIBLE_US = 1_700_000_000_000_000
"""A clock before this time, in 2023, has never been set."""
UNSEEN_US = 3_600_000_000
"""How long a boot is assumed to have possibly run after its last recorded uptime."""
BOOTS_KEPT = 8
"""The number of earlier boots that are kept for readings that have not reached the outbox yet."""
UNKNOWN_ERROR_S = 365 * 86_400
"""The error that is stated if nothing limits how early a reading was measured."""


class Now(NamedTuple):
    """The machine's clocks at one moment."""

    uptime_us: int
    """The time since the machine started, including suspension."""
    wall_us: int
    """The machine's own idea of the Unix time."""


class Boot(msgspec.Struct, array_like=True):
    """One run of the machine."""

    id: str
    own_offset_us: int
    """The machine's own Unix time minus the uptime, when it was last seen."""
    uptime_us: int
    """The last uptime seen."""
    offset_us: int | None = None
    """The true Unix time minus the uptime, or None if it is not known yet."""
    error_s: int = 0  # by how much `offset_us` may be wrong, if it is an estimate


class Times(msgspec.Struct, array_like=True):
    """The stored state of a Dating."""

    boots: dict[int, Boot] = {}
    """The boots by number, in order. The last is the current one."""
    running_us: int = 0
    """The total time for which the machine has been seen running, which measures ages without trusting any clock."""
    former: tuple[int, int] | None = None
    """The boot number and own offset from before the last boot or jump of the clock."""
    since_us: int = 0
    """The uptime from which the current own offset applies."""
    contact_us: int = 0
    """The running time at which the destination was last connected."""


class Dating:
    """Converts the machine's own times to uptimes, and uptimes to true times."""

    def __init__(self, times: Times, boot_id: str, now: Now) -> None:
        self.times = times
        self.is_changed = True
        """Whether something other than the passing of time needs to be saved. The caller resets it."""
        self.number = max(times.boots, default=0)  # the number of the current boot
        last = times.boots.get(self.number)
        if last is None or last.id != boot_id or last.uptime_us > now.uptime_us:  # the machine has restarted
            times.former = None if last is None else (self.number, last.own_offset_us)
            times.since_us = 0
            self.number += 1
            times.boots[self.number] = Boot(boot_id, now.wall_us - now.uptime_us, now.uptime_us)
        self._boot = times.boots[self.number]
        self.observe(now)

    @property
    def now_us(self) -> int:
        """The best estimate of the Unix time."""
        return self.date(self.number, self._boot.uptime_us)[0]

    @property
    def own_error_us(self) -> int | None:
        """How far the machine's clock is ahead, or None if it has not been compared since the machine started."""
        return None if self._boot.offset_us is None else self._boot.own_offset_us - self._boot.offset_us

    def observe(self, now: Now) -> None:
        """Advance the time, and notice a jump of the machine's clock."""
        boot, times = self._boot, self.times
        if abs(now.wall_us - now.uptime_us - boot.own_offset_us) > STEP_US:
            times.former, times.since_us = (self.number, boot.own_offset_us), boot.uptime_us
            boot.own_offset_us = now.wall_us - now.uptime_us
            self.is_changed = True
        times.running_us += now.uptime_us - boot.uptime_us
        boot.uptime_us = now.uptime_us

    def locate(self, wall_us: int) -> tuple[int, int]:
        """Return the boot number and uptime at which the machine's clock recently showed `wall_us`."""
        uptime_us, former = wall_us - self._boot.own_offset_us, self.times.former
        if former is None or self.times.since_us - STEP_US <= uptime_us <= self._boot.uptime_us + 2 * STEP_US:
            return self.number, uptime_us
        # A reading can wait in the local broker through several short boots, so the former clock is not the only one.
        boots = self.times.boots
        earlier = [(number, boots[number].own_offset_us) for number in reversed(boots) if number < self.number]
        moments = [(number, wall_us - offset_us) for number, offset_us in (former, *earlier)]
        number, uptime_us = min(moments, key=self._implausibility_us)
        if number != self.number and uptime_us > boots[number].uptime_us:
            boots[number].uptime_us = uptime_us
        return number, uptime_us

    def _implausibility_us(self, moment: tuple[int, int]) -> int:
        """Return how far a moment, given as boot number and uptime, is outside the time for which that boot ran."""
        number, uptime_us = moment
        return max(-uptime_us - STEP_US, uptime_us - self.times.boots[number].uptime_us - UNSEEN_US, 0)

    def date(self, number: int, uptime_us: int) -> tuple[int, int]:
        """Return the Unix time of a moment, and by how many seconds it may be wrong."""
        boot = self.times.boots.get(number)
        if boot is None:
            return self.now_us, UNKNOWN_ERROR_S
        return uptime_us + (boot.own_offset_us if boot.offset_us is None else boot.offset_us), boot.error_s

    def learn(self, offset_us: int | None, error_us: int) -> None:
        """Set the current boot's offset from a broker's clock. With None, the machine's own clock counts."""
        boot = self._boot
        # The machine's own clock counts as right unless the measurement contradicts it, so that a correct clock keeps
        # its exact times. Its offset then replaces an earlier estimate, however close that is.
        tolerance_us = error_us + STEP_US
        if offset_us is None or abs(offset_us - boot.own_offset_us) <= tolerance_us:
            offset_us, tolerance_us = boot.own_offset_us, 0
        # This runs repeatedly while connected. A measurement that agrees with the stored offset changes nothing.
        if boot.offset_us is None or abs(offset_us - boot.offset_us) > tolerance_us:
            boot.offset_us = offset_us
            self.is_changed = True
            self._estimate_earlier_boots(offset_us)

    def discard_before(self, number: int) -> None:
        """Delete the boots that no reading needs, given the earliest boot of any reading."""
        for old in [one for one in self.times.boots if one < min(number - 1, self.number - BOOTS_KEPT)]:
            del self.times.boots[old]

    def _estimate_earlier_boots(self, start_us: int) -> None:
        """Date the boots without contact that precede the current one, which started at `start_us`."""
        unknown: list[Boot] = []
        earliest = None
        # Go back to the last boot that has a date. The unknown boots cannot have started before it was last seen.
        for boot in list(self.times.boots.values())[-2::-1]:  # newest first, without the current one
            if boot.offset_us is not None:
                earliest = boot.offset_us + boot.uptime_us
                break
            unknown.insert(0, boot)
        # The latest possible start of the first one leaves just enough time for all of them to run without a gap.
        latest = start_us - sum(boot.uptime_us for boot in unknown)
        # `floor` keeps the chosen times in order, whereas `earliest` ignores those choices and bounds the error.
        floor = None if earliest is None else min(earliest, latest)
        for boot in unknown:
            offset = boot.own_offset_us
            # If the machine's own time is impossible, the middle of the range has the smallest worst-case error.
            # Without an earlier boot there is no range, so the boot is placed as late as possible.
            if not (PLAUSIBLE_US if floor is None else floor) <= offset <= latest:
                offset = latest if floor is None else (floor + latest) // 2
            boot.offset_us = offset
            if earliest is None:
                boot.error_s = UNKNOWN_ERROR_S if offset == latest else (latest - offset) // 1_000_000 + 1
            else:
                boot.error_s = max(offset - earliest, latest - offset) // 1_000_000 + 1
                earliest += boot.uptime_us
            floor, latest = offset + boot.uptime_us, latest + boot.uptime_us

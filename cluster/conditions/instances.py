"""Builds the publisher instance ids of a condition's results, which contain the condition's generation."""

from typing import Final

TIME_BITS: Final = 36  # an instance id has the time in milliseconds in these low bits, and the generation above
PART_GAP: Final = 1 << 12  # the distance between two parts' instance ids, which leaves space for `ending_instance`


def new_instance(generation: int, now_us: int) -> int:
    """Return a new publisher instance id, by which a rule's published results are deduplicated.

    The id includes the time. Otherwise subscribers that outlive a cluster's data would drop new results as duplicates.
    """
    return generation << TIME_BITS | now_us // 1000 % (1 << TIME_BITS)


def ending_instance(instance: int, slot: int) -> int:
    """Return the publisher instance under which a connection point ends the alarms that `instance` has raised."""
    return generation_of(instance) << TIME_BITS | (instance + 1 + slot) % (1 << TIME_BITS)


def part_instance(instance: int, distance: int) -> int:
    """Return the publisher instance of the part whose number is `distance` above that of the part with `instance`."""
    return generation_of(instance) << TIME_BITS | (instance + distance * PART_GAP) % (1 << TIME_BITS)


def generation_of(instance: int) -> int:
    """Extract the version (generation) of a rule's definition from a publisher id made by `new_instance`."""
    return instance >> TIME_BITS

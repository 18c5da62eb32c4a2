"""Read the lifetime in the text of a subscription."""

from cluster.errors import FilterError


def lifetime_s(text: str) -> float | None:
    """Return the lifetime of a subscription that the broker has accepted, in seconds, or None if it has none."""
    if "lifetime" not in text.lower():
        return None
    from cluster.rules.subscription import read_lifetime

    try:
        length_us, _ = read_lifetime(text)
    except FilterError:  # the broker knows a newer syntax
        return None
    return None if length_us is None else length_us / 1e6


def without_start(text: str) -> str:
    """Remove the start of the lifetime, which the broker adds to the text of a durable subscription."""
    if lifetime_s(text) is None:
        return text
    from cluster.rules.subscription import with_start

    return with_start(text, None)

"""Formats sizes, durations and counts for people."""


def size_text(count: float) -> str:
    """Format a number of bytes: `999 B`, `1.5 kB`, `12 MB`."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.3g} TB" if count < 999.5 else f"{count:,.0f} TB"


def duration_text(seconds: float) -> str:
    """Format a duration: `999 ms`, `12.3 s`, `2.5 h`. Minutes, hours and days are used from two on."""
    if seconds < 0.9995:
        return f"{seconds * 1000:.0f} ms"
    units = (("days", 86_400), ("h", 3600), ("min", 60))
    unit, size = next((one for one in units if seconds >= 2 * one[1]), ("s", 1))
    count = seconds / size
    return f"{round(count, 1):g} {unit}" if count < 999.5 else f"{count:,.0f} {unit}"


def plural(count: int, noun: str) -> str:
    """Format a count with its noun: `1 line`, `1,234 lines`, `2 processes`."""
    ending = "es" if noun.endswith("s") else "s"
    return f"{count:,} {noun}{'' if count == 1 else ending}"

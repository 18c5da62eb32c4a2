"""The click types for durations such as `90`, `90s`, `10m`, `1h` and `2d`."""

import click

from cluster.helpers.duration import seconds_of


class DurationType(click.ParamType):  # type: ignore[type-arg]
    """Converts a duration to seconds. Accepts `inf`, and rejects values below `least`."""

    name = "duration"

    def __init__(self, least: float = 0.0) -> None:
        self._least = least

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        name = "the duration" if param is None else param.opts[-1]
        try:
            seconds = seconds_of(value, name) if isinstance(value, str | int | float) else float("nan")
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if not seconds >= self._least:
            self.fail(f"{value} is not a duration of {self._least:g} s or more", param, ctx)
        return seconds


class WholeSeconds(DurationType):
    """Converts a duration to a whole, positive number of seconds."""

    def __init__(self) -> None:
        super().__init__(least=1)

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        seconds = round(float(super().convert(value, param, ctx)), 6)  # 1.1h is 3960.0000000000005
        if not seconds.is_integer():
            self.fail(f"{value} is not a whole number of seconds", param, ctx)
        return int(seconds)

"""The console's Alarms screen. See docs/reference/console-alarms.md.

screen            its requests: active alarms, and listing, saving and removing conditions
trial             runs a condition on the stored past before it is saved
acknowledgements  stores who has acknowledged an alarm, and when
"""

from actors.web.console.alarms.screen import AlarmsScreen

__all__ = ["AlarmsScreen"]

"""The console's Alarms screen. See docs/reference/console-alarms.md.

screen            its requests: listing, acknowledging and muting alarms, and managing conditions
trial             runs a condition on the stored past before it is saved
rules             the values, thresholds and rule that are shown with an alarm
editor            lists, checks, tries, saves and removes conditions
changes           outdates the cached answers after a change
muting            decides what a user may mute, and which mutes it sees
acknowledgements  who has acknowledged an alarm, and when
history           records each alarm's start and end
past              decides who sees a past alarm, and exports them
records           stores the acknowledgements and the history
"""

from actors.services.web.console.alarms.screen import AlarmsScreen

__all__ = ["AlarmsScreen"]

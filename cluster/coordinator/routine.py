"""Recognises the events that the coordinator also receives while nothing happens. They need no Tick after them."""

from cluster.messages import (
    OPERATOR,
    Event,
    Heartbeat,
    LaneDown,
    LaneUp,
    OperatorRequest,
    Received,
    Report,
    StatusRequest,
)

_REPORTS = ("service_load", "sinks", "push", "pipeline")
"""The requests with which the cluster's services report their state, most of them every second."""


def is_routine(event: Event) -> bool:
    if type(event) is Received:
        if type(event.message) is OperatorRequest:
            command, arguments = event.message.command, event.message.arguments
            return command in _REPORTS or (command, arguments) == ("conditions", b"{}")  # the web server lists them
        return type(event.message) in (Heartbeat, Report, StatusRequest)
    return isinstance(event, LaneUp | LaneDown) and event.peer.layer == OPERATOR

"""The console's Devices screen, which is built from the matched output and so adds no subscription to the cluster.

    screen     the requests of the list, the topic tree and a device's page
    directory  keeps one index up to date for each distinct permission
    record     what is known of one device: its newest values, its position and its rhythm
    index      the SQLite file with those records, the topics, and the gateways
    scanning   selects rows of the output by permission and device, in vectorised code
    lookup     finds the device of an alarm, and the values that identify a device
    charts     reads a device's values from the output, newest first, and thins them
    gateways   asks the cluster which gateways are connected

See docs/reference/devices.md.
"""

from actors.services.web.console.devices.screen import DevicesScreen

__all__ = ["DevicesScreen"]

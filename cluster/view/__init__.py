"""A view is the numbered set of slices on which all agree, with the holders of each key group. In reading order:

view          the view, the grid of matchers, and the key group of a subscription
assignment    which matcher gets which key groups when matchers come, go or die
routing       which access point, exit point and matcher a message goes to
"""

from __future__ import annotations

from cluster.view.view import (
    KEY_GROUPS,
    View,
    even_owners,
    first_view,
    key_group,
    key_groups,
    tables_of,
    view_of,
)

__all__ = [
    "KEY_GROUPS",
    "View",
    "even_owners",
    "first_view",
    "key_group",
    "key_groups",
    "tables_of",
    "view_of",
]

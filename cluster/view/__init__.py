"""The cluster view: a versioned list of the broker processes and of the subscriptions that each matcher owns.

view          the view, the matcher grid, and the hash from subscriptions to key groups
assignment    reassigns key groups when matchers are added, removed or lost
routing       chooses the access point, matcher copy and exit point for a message
"""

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

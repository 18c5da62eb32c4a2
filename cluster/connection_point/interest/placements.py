"""The reports that are placed on gateways, and which of them each gateway is sent.

A *placed report* is a condition with `place: gateways`, for which gateways send partial aggregates instead of readings.
Every connection point has all definitions, so the one with a gateway's connection sends the reports by itself. The one
that runs a report leaves its filter out of the interest in that gateway (`wishes.py`).
"""

from collections.abc import Collection, Iterable
from functools import lru_cache

from cluster.conditions.definition import input_tree
from cluster.conditions.parts import part_id
from cluster.conditions.placement import report_id
from cluster.errors import FilterError
from cluster.interest.announcement import Announcement
from cluster.language import tree_of_normal
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import NormalForm
from cluster.language.normalise import normal_form
from cluster.language.printer import text_of
from cluster.messages import Definition
from cluster.users.permission import Permission
from cluster.wire.frames import PlacedReport


def why_unsummarised(permission: Permission) -> str:
    """Return why a gateway with this role must send readings for placed reports, or ""."""
    if permission.interest != "filter":
        return "the user's role lacks `interest: filter`"
    if not permission.carries:
        return "the user's role lacks `carry: true`"
    # With `set`, the cluster may read a payload again by its own rules, which can change any attribute.
    return "the user's role has `set`" if permission.set_values else ""


class Placements:
    """The placed conditions among some definitions.

    Args:
        private: The conditions that must test each reading against this site's privacy rules, and so stay unplaced.
    """

    def __init__(self, definitions: Iterable[Definition] = (), private: Collection[str] = ()) -> None:
        self.definitions = [one for one in definitions if one.is_placed and one.name not in private]
        self.ids = {part_id(one.name, 0): report_id(part_id(one.name, 0), one.generation) for one in self.definitions}

    def fed_by(self, announcement: Announcement) -> dict[str, PlacedReport]:
        """Return the running reports by name, each with only those branches of its filter that a source can match."""
        reports = {}
        for one in self.definitions:
            if one.has_state and (form := tuple(filter(announcement.overlaps, _form_of(one)))):
                tree = tree_of_normal(form)
                assert tree is not None, "a condition's filter excludes results"
                reports[one.name] = PlacedReport(self.ids[part_id(one.name, 0)], text_of(tree), one.rule)
        return reports


@lru_cache(maxsize=1024)
def _form_of(definition: Definition) -> NormalForm:
    try:
        return normal_form(input_tree(definition), WIDEST_LIMITS)
    except FilterError:
        return ()  # the condition's own subscription fails too, and reports why

"""Convert the status of the worker groups to Prometheus series."""

from collections.abc import Iterator, Sequence

from cluster.messages.documents import GroupStatus
from cluster.metrics.catalogue import GROUPS
from cluster.metrics.series import Series


def group_series(groups: Sequence[GroupStatus]) -> Iterator[Series]:
    backlog, age, members = GROUPS
    labelled = [((one["name"], one["user"]), one) for one in groups]
    yield from (Series(backlog, labels, one["backlog"]) for labels, one in labelled)
    yield from (Series(age, labels, one["backlog_age_s"]) for labels, one in labelled)
    yield from (Series(members, labels, len(one["members"])) for labels, one in labelled)

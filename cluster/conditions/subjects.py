"""Works out from a rule what its alarms are about, so that a device's mute does not cover the alarm of its group."""

from functools import lru_cache

from cluster.conditions.mutes import Subject
from cluster.language.filter import read_filter
from cluster.language.inputs import without_terms
from cluster.language.limits import WIDEST_LIMITS
from cluster.language.normal import OneOf
from cluster.payloads.device_messages import OTHER_NAMES, PUBLISHER
from cluster.rules.expression import ZONE
from cluster.rules.keys import Per, PublisherKey
from cluster.rules.subscription import read_subscription


@lru_cache(maxsize=4096)
def subject_of(subscription: str) -> Subject:
    """Return the attributes in a rule's `per`, and those for which its filter allows only one value."""
    filter, rule = read_subscription(subscription, WIDEST_LIMITS)
    fixed = [
        {one for one in atoms if isinstance(one, OneOf) and not one.negated and len(one.values) == 1}
        for atoms in map(without_terms, read_filter(filter, WIDEST_LIMITS).normal_form)
    ]
    per = rule.per if rule and rule.per else Per(())
    names = [PUBLISHER] if per.parts == (PublisherKey(),) else list(per.attributes)
    if per.device:
        names += OTHER_NAMES
    if rule and rule.zone_test:
        names.append(ZONE)
    return (*names, *sorted(one.attribute for one in set.intersection(*fixed or [set()])))

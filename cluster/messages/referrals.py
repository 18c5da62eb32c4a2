"""Messages with which the coordinator lets connection points refer new subscribers to partner clusters."""

from cluster.messages.base import Message


class ReferralQuotas(Message, frozen=True, array_like=True, tag=170, gc=False):
    """Coordinator to connection point, once per metrics interval: how many subscribers it may have at each partner."""

    quotas: dict[str, int]
    """The limit by partner URL, in order of preference. It includes the subscribers that are already there."""
    valid_ms: int
    """How long the quotas apply, so that referrals stop if the autoscaler does."""


class Referred(Message, frozen=True, array_like=True, tag=171, gc=False):
    """Connection point to coordinator: the reply to ReferralQuotas. Both counts are keyed by partner URL."""

    served: dict[str, int]
    """The subscribers that the partner is serving."""
    pending: dict[str, int]
    """The subscribers that were referred a moment ago, and have not reported back."""


ReferralMessage = ReferralQuotas | Referred

"""The roles of a run, an independent model of what each allows, and the history of changes to them."""

from dataclasses import dataclass, field, replace
from math import inf

from cluster.users.document import Limits, Role, User, UsersDocument
from cluster.users.secrets import stored_secret
from cluster.users.tokens import Tokens
from tests.support.users.tokens import ISSUER, keys, public

PASSWORD = "made"
_SECRETS = (str(stored_secret(PASSWORD)),)
_TOKENS = Tokens(issuer=ISSUER, audience="kittiwake", keys=keys(public("ES", "ES256", kid="one")))


@dataclass(frozen=True)
class Rights:
    """The model of a role. `requires` (to publish) and `receives` are (attribute, value) conditions, or None."""

    sets_owner: bool = False
    sets_topic: bool = False
    own_topics: bool = False
    requires: tuple[str, object] | None = None
    receives: tuple[str, object] | None = None
    per_s: int | None = None
    prefixes: tuple[str, ...] = ()  # of the topics that it may publish

    def role(self):
        values = {"owner": "{user}"} if self.sets_owner else {}
        values |= {"topic": "dev/{user}/state"} if self.sets_topic else {}
        tests = ['topic starts_with "dev/{user}/"'] * self.own_topics
        tests += [f"({' or '.join(f'topic starts_with {one!r}' for one in self.prefixes)})"] * bool(self.prefixes)
        tests += [_text(self.requires)] if self.requires else []
        receive = _text(self.receives) if self.receives else "all"
        limits = Limits(publications_per_s=self.per_s)
        return Role(values, " and ".join(tests) or "all", receive, limits, define="all", past="all", interest="filter")

    @property
    def is_restricted(self):
        return self.sets_owner or self.sets_topic or self.own_topics or bool(self.requires or self.prefixes)

    def required(self, user):
        """Return the values that each publication of the user has, by name."""
        values = {self.requires[0]: self.requires[1].format(user=user)} if self.requires else {}
        return values | ({"owner": user} if self.sets_owner else {})

    def applied(self, user, attributes):
        """Return the attributes after `set`; None if the user may not publish them."""
        attributes = attributes | ({"owner": user} if self.sets_owner else {})
        attributes |= {"topic": f"dev/{user}/state"} if self.sets_topic else {}
        if self.own_topics and not attributes["topic"].startswith(f"dev/{user}/"):
            return None
        if self.prefixes and not attributes["topic"].startswith(self.prefixes):
            return None
        return attributes if self.required(user).items() <= attributes.items() else None

    def admits(self, attributes):
        return self.receives is None or self.receives in attributes.items()


def _text(test):
    return f"{test[0]} == {test[1]!r}"


PUBLISHING = (
    Rights(sets_owner=True),
    Rights(sets_owner=True, requires=("kind", "air")),
    Rights(sets_owner=True, sets_topic=True),
    Rights(sets_owner=True, own_topics=True),
    Rights(own_topics=True),
    Rights(requires=("owner", "{user}")),
    Rights(),
)
RECEIVING = tuple(Rights(receives=one) for one in (None, ("district", 3), ("district", 5), ("owner", "p0")))
RATES = (None, 1, 3, 3, 10, 10)


@dataclass(frozen=True)
class Login:
    """A client's identity. `token_role` is the role in its tokens, or None for a user from the users file."""

    user: str
    token_role: str | None = None


BOSS = Login("boss")


@dataclass
class Edition:
    """One version of the users file. It may apply from time `asked` until the next version is in force."""

    roles: dict[str, Rights]
    users: dict[str, str]
    disabled: str = ""
    removed: str = ""
    asked: float = -inf
    replaced: float = field(default=inf, init=False)

    def document(self):
        users = {name: User(role, _SECRETS, disabled=name == self.disabled) for name, role in self.users.items()}
        users.pop(self.removed, None)
        return UsersDocument({name: one.role() for name, one in self.roles.items()}, users, _TOKENS)

    def role_of(self, login):
        return login.token_role or self.users[login.user]

    def rights(self, login):
        return None if login.user in (self.disabled, self.removed) else self.roles[self.role_of(login)]

    def with_rights(self, login, rights):
        return replace(self, roles=self.roles | {self.role_of(login): rights})


class History(list):
    """The versions of the users file in a run, oldest first."""

    def rights(self, login, since, *, is_prompt=False):
        """Return all rights that a client may have had from then until now; None stands for a disabled user.

        is_prompt: a new version applies within half a second, even if a disk keeps it from being reported in force.
        """
        ends = [one.asked + 0.5 if is_prompt else inf for one in self[1:]]
        return [
            one.rights(login) for one, end in zip(self, [*ends, inf], strict=True) if min(one.replaced, end) >= since
        ]

    def is_constant(self, login):
        """Return whether at most the rate limit of a client's role has changed."""
        return len({replace(one, per_s=None) for one in self.rights(login, 0) if one}) == 1

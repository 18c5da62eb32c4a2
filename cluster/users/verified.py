"""The passwords that have passed their slow check anywhere in the cluster.

The coordinator and each connection point hold a copy in memory, and restore each other's after a restart. No copy is
written to disk, where it would be much faster to crack than the users file.
"""

from collections import OrderedDict
from collections.abc import Iterable
from itertools import batched

from cluster.messages import PasswordsVerified, Peer, Send

VERIFIED_MAX, PER_MESSAGE = 200_000, 2000


class VerifiedPasswords(OrderedDict[bytes, None]):
    """A bounded set of `PasswordsVerified.fingerprints`. The oldest go first."""

    def add(self, fingerprints: Iterable[bytes]) -> list[bytes]:
        """Add fingerprints, and return those that are new."""
        new = [one for one in fingerprints if one not in self]
        self.update(dict.fromkeys(new))
        while len(self) > VERIFIED_MAX:
            self.popitem(last=False)
        return new

    def copy_to(self, peer: Peer) -> list[Send]:
        known = list(self)
        return [Send(peer, PasswordsVerified(list(batch))) for batch in batched(known, PER_MESSAGE)]

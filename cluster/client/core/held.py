"""The durable subscriptions that a session holds, and that no stream reads."""

from collections.abc import Iterator, Mapping

from cluster.client.core.lifetime import without_start


class HeldSubscriptions(Mapping[int, tuple[str, str]]):
    """The (filter, policy) of each subscription by number, with an index for finding the one to resume."""

    def __init__(self) -> None:
        self._entries: dict[int, tuple[str, str]] = {}
        self._numbers: dict[tuple[str, str], dict[int, None]] = {}
        """The numbers in the order in which they were added, by `_key`."""

    def __getitem__(self, number: int) -> tuple[str, str]:
        return self._entries[number]

    def __iter__(self) -> Iterator[int]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def filters(self) -> dict[int, str]:
        """The filters by number. Any thread may read it."""
        return {number: filter for number, (filter, _) in self._entries.copy().items()}

    def add(self, number: int, filter: str, policy: str) -> None:
        if number in self._entries:
            self.remove(number)
        self._entries[number] = filter, policy
        self._numbers.setdefault(_key(filter, policy), {})[number] = None

    def remove(self, number: int) -> None:
        key = _key(*self._entries.pop(number))
        del self._numbers[key][number]
        if not self._numbers[key]:
            del self._numbers[key]

    def match(self, filters: list[str], policy: str) -> list[int | None]:
        """Return for each filter the number of a different subscription that equals it, or None. The latest go first.

        A subscription is equal if it has the same policy and, apart from the start of its lifetime, the same filter.
        """
        if not self._entries:
            return [None] * len(filters)
        keys = [_key(filter, policy) for filter in filters]
        unmatched = {key: reversed(self._numbers.get(key, {})) for key in keys}
        return [next(unmatched[key], None) for key in keys]


def _key(filter: str, policy: str) -> tuple[str, str]:
    return without_start(filter), policy

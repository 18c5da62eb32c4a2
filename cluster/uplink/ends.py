"""The two ends of an uplink: the source, from which it takes readings, and the destination, to which it sends them.

Each end is the client side of a protocol as a state machine, with bytes in and bytes out. One object serves all the
successive connections to its broker. Times named `uptime_us` are on a monotonic clock.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import msgspec

from cluster.language.normal import NormalForm
from cluster.uplink.reading import Place, Reading
from cluster.uplink.reports import PlacedReports

EVERYTHING: NormalForm = ((),)  # one `or` branch without tests
RECONNECT = ""  # as `End.closing`: nothing has failed, and the shell reconnects at once
RETRY_S = (0.1, 10.0)
"""The first and the largest delay before a new connection."""


class Arrival(msgspec.Struct, array_like=True, gc=False):
    """A reading as the source has delivered it."""

    publication: bytes
    """The encoded attributes, including those of the content (`cluster/wire/content.py`)."""
    publisher: str
    instance: int
    sequence: int
    time_us: int
    """When the source accepted the reading, on the source's clock."""
    is_replay: bool = False
    """Whether it is a retained value that is delivered because of a new subscription."""
    place: Place | None = None
    position: int = 0
    """Its position in the source's durable session, or 0 if it has none of its own."""


class End(ABC):
    """The state of the connection to one broker."""

    def __init__(self) -> None:
        self.output: list[bytes] = []
        """The bytes to write. The shell removes them."""
        self.is_open = False
        """Whether the login has succeeded on the current connection."""
        self.closing: str | None = None
        """Why the shell must close the connection: an error message or RECONNECT. None while it may stay open."""
        self.is_outage = False
        """Whether the connection has failed for a reason that cannot be an item's fault, such as a timeout."""
        self.retry_delay_s = 0.0
        """The least delay before the next connection. The shell resets it."""
        self.has_carried = False
        """Whether a reading has crossed the connection. The uplink sets it, and the shell resets it."""
        self.redirect = ""
        """The host:port for the next connection, or "" for the configured ones. The shell resets it."""
        self.trouble = "no attempt was made yet"
        """Why the last connection ended or could not be opened. The shell sets it."""
        self.problem = ""
        """What the broker refuses on an open connection, for the status."""
        self.clock_offset_us: int | None = None
        """The broker's Unix time minus the uptime, or None if the broker does not report its time."""
        self.clock_error_us = 0
        """By how much `clock_offset_us` may be wrong."""
        self.cluster = ""
        """The id of the broker's cluster, if it has reported one."""
        self.state_id = ""
        """Changes whenever that cluster is rebuilt or restored."""

    @abstractmethod
    def connected(self, user: str, password: str, uptime_us: int) -> None:
        """Start the login on a new connection."""

    @abstractmethod
    def received(self, data: bytes, uptime_us: int) -> None:
        """Handle bytes from the broker."""

    @abstractmethod
    def tick(self, uptime_us: int) -> None:
        """Check the timers. Called at least once a second while there is a connection."""

    def disconnected(self) -> None:
        """Discard the state of the connection that has ended."""
        self.output.clear()
        self.is_open, self.is_outage, self.closing, self.problem = False, False, None, ""


class Source(End):
    """The broker whose readings are forwarded. It must keep each reading until `stored` is called."""

    permitted: NormalForm | None = EVERYTHING
    """The readings that the broker lets this client receive. While that is unknown (None), the outbox waits."""

    def __init__(self) -> None:
        super().__init__()
        self.arrivals: list[Arrival] = []
        """The readings that are not stored yet, in order. The protocol's flow control must bound the list."""
        self.mark = (0, 0)
        """A (session, position) that is stored with `arrivals` and restored after a restart, to detect duplicates."""
        self.sent_before: int | None = None
        """The last position that the broker may have sent before the latest login. None if it has no positions.

        It is 0 if the session is new, or has moved past the outbox's mark, as after a restore of the outbox. An
        inherited reservation then covers nothing, because other readings may have used its numbers.
        """
        self.lost = 0
        """The number of readings that the broker has reported as dropped. The uplink counts and resets it."""
        self.sessions_lost = 0
        """How often the broker had deleted the session, with an unknown number of readings. It is reset likewise."""
        self.keeps_all = False
        """Whether everything is wanted while the destination is unreachable, instead of what it last wanted."""
        self.is_subscribed = False
        """Whether the broker has confirmed that it keeps readings for this client."""
        self.owes_retained = False
        """Whether the broker must deliver its retained values, even to a resumed session, and has not confirmed it."""
        self.hides_retained = False
        """Whether the broker marks a message as retained only in a replay."""

    @property
    def is_current(self) -> bool:
        """Whether the broker delivers everything that `want` has asked for."""
        return self.is_open

    @property
    def needs_stored(self) -> bool:
        """Whether the broker's flow control may soon stop the delivery, unless `stored` is called."""
        return False

    def restore(self, births: bytes | None) -> None:
        """Load the last result of `unsaved_births` before a restart."""

    def unsaved_births(self) -> bytes | None:
        """Return the Sparkplug declarations to store with `arrivals`, or None if they are unchanged."""
        return None

    @abstractmethod
    def stored(self) -> None:
        """Clear `arrivals`. Everything delivered so far is on disk, and is acknowledged by this or a later call."""

    @abstractmethod
    def request_retained(self) -> None:
        """Set `owes_retained`, and send the request now or after the next login."""

    def want(self, interest: NormalForm | None) -> None:
        """Subscribe to the readings that the destination wants, or to none."""


class Destination(End):
    """The broker to which readings are forwarded."""

    def __init__(self) -> None:
        super().__init__()
        self.instance = 0
        """The publisher instance for the next login. The uplink sets it, and reconnects if it has changed."""
        self.discards_duplicates = False
        """Whether the broker recognises the readings that it has acknowledged before a crash of the uplink."""
        self.has_lost_session = False
        """Whether a login has shown that the broker has lost its state. The uplink resets it."""
        self.knows_interest = False
        """Whether `interest` is current. Otherwise no reading is numbered or discarded."""
        self.interest: NormalForm | None = EVERYTHING
        """What the broker's subscribers wanted when it was last heard, or None for nothing."""
        self.placed = PlacedReports()  # the reports for which the broker wants summaries; see `reports.py`
        self.plain_interest: NormalForm | None = EVERYTHING
        """`interest` without the filters of the `placed` reports."""
        self.reports_interest = False
        """Whether `interest` is the broker's answer. Otherwise everything is assumed to be wanted."""
        self.cut_s = 0.0
        """How long the present or the last outage has lasted. The uplink sets it."""
        self.interest_note = ""
        """Why the broker reports less about its interest than it could, for the status."""
        self.acknowledged = 0
        """The sequence number up to which the broker has accepted or refused the readings of `instance`."""
        self.refused: dict[int, str] = {}
        """The reasons for refusals, by sequence number. The uplink removes them."""
        self.not_retained: dict[int, str] = {}
        """The same for readings that were delivered, but not retained."""
        self.withdrawn: dict[str, str] = {}
        """The answered withdrawals by key, with the reason for a refusal or "". The uplink removes them."""
        self.wants_progress = False
        """Whether the broker waits for `report_progress`."""

    def report_progress(self, until_us: int) -> None:
        """Report that the broker has acknowledged every reading up to this Unix time."""

    @property
    @abstractmethod
    def credit(self) -> int:
        """How many more readings the broker accepts now."""

    @abstractmethod
    def send(self, first_sequence: int, readings: Sequence[Reading | None]) -> int:
        """Send as many of these consecutive readings as flow control allows, and return their number.

        A new connection starts with the first unacknowledged reading. None stands for a numbered reading that must no
        longer leave, and only uses up its number. The readings of a whole message (`originals.py`) are sent together,
        even beyond the credit. `valid_for_ms` and the content's expiry count from now.
        """

    @abstractmethod
    def withdraw(self, key: str) -> None:
        """Remove the retained reading under `key`, and report the answer in `withdrawn`."""

    def confirm_interest(self) -> None:
        """Report that all readings that `interest` matches are forwarded from now on."""

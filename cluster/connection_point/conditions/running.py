"""Runs the conditions whose durable session is stored at this connection point, and cleans up removed ones.

Each condition has a runner (`cluster/conditions/runner.py`), which acts as a client without a socket. A periodic scan
starts runners for sessions that were restored from disk or moved here. The coordinator is needed only to start a new
condition.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from cluster.conditions.definition import UNRESTRICTED
from cluster.conditions.instances import generation_of, new_instance
from cluster.conditions.parts import part_ids, part_of
from cluster.conditions.publication import ResultLimits
from cluster.conditions.runner import ConditionRunner
from cluster.config import Config
from cluster.connection_point.clients.connections import Connections
from cluster.connection_point.conditions.edits import ConditionEdits, update_runner
from cluster.connection_point.conditions.endings import AlarmEndings
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.endpoints.turns import Turns
from cluster.connection_point.journal import Journal
from cluster.connection_point.login.login import Login
from cluster.connection_point.migration.divisions import Divisions, buckets_of
from cluster.connection_point.retained.service import RetainedService
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.endpoint import ClientEndpoint
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Refusal, Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.errors import FilterError, RefusedError
from cluster.health.verdict import SKIPPED_GAUGE, STALLED_GAUGE, USED_GAUGE
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.messages import (
    COORDINATOR_PEER,
    Again,
    ConditionReport,
    Definition,
    Definitions,
    DefinitionsInForce,
    Log,
    Send,
    StartCondition,
)
from cluster.rules.skips import REASONS
from cluster.users.imitations import Imitations
from cluster.wire import frames
from cluster.wire.results import PUBLISHER_PREFIX

FIRST_CONNECTION: Final = -(1 << 40)
"""The internal clients that run conditions (named rules) get connection numbers below this value."""
LOOK_MS: Final = 250  # the interval of the periodic scan (`_look`)
RECEIVE_WINDOW: Final = 1024  # each window of results waits for several commits
MAX_DELIVER: Final = 1 << 30
"""The maximum number of delivery attempts for a rule's result.

It is effectively unlimited, so that no result of a condition becomes a dead letter.
"""


class ConditionEndpoint(ClientEndpoint):
    """Buffers the frames for the internal client that runs a condition, until the current events are handled."""

    def __init__(self, runner: ConditionRunner, client_id: str, out: Output) -> None:
        self.client_id = client_id
        self.runner = runner
        self._out = out
        self.inbox: list[frames.ServerFrame] = []
        self.is_closed = False
        self.oldest: tuple[int | None, int] = None, 0
        """The runner's oldest waiting result, and since when it has been that."""

    def send(self, frame: frames.ServerFrame) -> None:
        if not self.inbox:
            self._out.append(Again())
        self.inbox.append(frame)

    def close(self) -> None:
        self.is_closed = True


def _note_on(successor: Definition | None) -> str:
    """Return why the alarms of a condition's earlier version end."""
    if successor is None:
        return "the condition was removed"
    return "the condition has stopped" if successor.is_stopped else "the condition was changed or restarted"


class RunningConditions:
    """Starts, feeds and stops the internal clients (runners) that run this connection point's conditions."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        table: ClientTable,
        out: Output,
        public_conditions: dict[str, Definition],
        journal: Journal,
        resident_sessions: ResidentSessions,
        durable_sessions: DurableSessions,
        connections: Connections,
        login: Login,
        retained: RetainedService,
        turns: Turns,
        endings: AlarmEndings,
        may_publish: Callable[[], bool],
        divisions: Divisions,
        edits: ConditionEdits,
        imitations: Imitations,
    ) -> None:
        self._imitations = imitations
        self._edits = edits
        self._is_editing = False
        """Whether the edit of a condition is not in force yet."""
        self._divisions = divisions
        self._endings = endings
        self._may_publish = may_publish
        self._clock = clock
        self._table = table
        self._out = out
        self._public_conditions = public_conditions
        self._journal = journal
        self._resident_sessions = resident_sessions
        self._durable_sessions = durable_sessions
        self._connections = connections
        self._login = login
        self._retained = retained
        self._config = config
        self._turns = turns
        self._limits = ResultLimits(
            config.filter_limits,
            config.client_limits.attributes,
            config.client_limits.string_bytes,
            1000 * config.folding.forget_s,
            1000 * config.valid.for_s_max,
        )
        self._endpoints: dict[int, ConditionEndpoint] = {}
        """Endpoints by connection number. A closed endpoint stays until its buffered frames are handled."""
        self._definitions: dict[str, Definition] = {}
        self._version = 0
        """The version of the list of condition definitions; 0 if the cluster has never had a condition."""
        self._is_unconfirmed = False
        """Whether the coordinator has yet to be sent DefinitionsInForce for that version."""
        self._has_unended = False
        """Whether the alarms of an obsolete condition wait until this connection point may publish."""
        self._next_connection = FIRST_CONNECTION
        self._looked_ms = 0

    # Which conditions run here -----------------------------------------------------------------------------------

    def instructed(self, message: Definitions | StartCondition) -> None:
        """Apply the coordinator's list of definitions, or start a condition at its request."""
        if isinstance(message, Definitions):
            self._version = message.version
            self._definitions = self._divisions.definitions = {one.name: one for one in message.definitions}
            self._imitations.conditions = self._table.definitions = self._definitions
            self._table.condition_receives = {one.name: one.receives for one in message.definitions}
            self._edits.use_zones(message.definitions)
            self._public_conditions.clear()
            self._public_conditions |= {
                one.name: one for one in message.definitions if one.kind != "shared" and one.receives == UNRESTRICTED
            }
            self._retained.searches.severities = {
                PUBLISHER_PREFIX + one.name: one.severity for one in message.definitions if one.kind != "shared"
            }
            self._is_unconfirmed = True
            self._look()
            return
        definition, client_id = self._definitions.get(message.name), PUBLISHER_PREFIX + message.name
        has_session = self._resident_sessions.find(client_id) is not None
        if definition is not None and not (has_session or definition.parts) and client_id not in self._connected():
            self._connect(definition, client_id, new_instance(definition.generation, self._clock.time_us))

    def tick(self) -> None:
        """Periodically start the conditions stored here that are not running, and resend unconfirmed reports."""
        if self._is_editing:
            self._follow_edits()
        if self._version and self._clock.now_ms - self._looked_ms >= LOOK_MS:
            self._looked_ms = self._clock.now_ms
            self._look()
            for endpoint in self._endpoints.values():
                self._report(endpoint.runner.report)
                if endpoint.runner.oldest != endpoint.oldest[0]:
                    endpoint.oldest = endpoint.runner.oldest, self._clock.now_ms

    def deadline_ms(self) -> Deadline:
        if self._is_editing:
            return SOON
        has_work = self._endpoints or self._resident_sessions.conditions or self._has_unended or self._is_unconfirmed
        return self._looked_ms + LOOK_MS if self._version and has_work else NO_DEADLINE

    def gauges(self) -> dict[str, int]:
        """Return each condition's skipped readings, and how long none of its waiting results was acknowledged."""
        counts = Counter[str]()
        for session, definition in self._sessions():
            for subscription in session.rule_subscriptions.values():
                counts[USED_GAUGE + definition.name] += subscription.has_used
                for reason, notice in subscription.notices.items():
                    counts[f"{SKIPPED_GAUGE}{REASONS[reason]}:{definition.name}"] += notice.total
        gauges = dict(+counts)  # without the zeros
        # The parts of a condition share one gauge, so the part that has stalled longest is written last.
        for endpoint in sorted(self._endpoints.values(), key=lambda one: -one.oldest[1]):
            oldest_result, since_ms = endpoint.oldest
            if oldest_result is not None and (stalled_ms := self._looked_ms - since_ms):
                gauges[STALLED_GAUGE + endpoint.runner.definition.name] = stalled_ms
        return gauges

    def _sessions(self) -> Iterator[tuple[Session, Definition]]:
        """Yield the sessions here that run a current condition other than a shared rule, each with its definition."""
        for definition in self._definitions.values():
            for client_id in part_ids(definition) if definition.kind != "shared" else ():
                durable = self._resident_sessions.find_any(client_id)
                if durable is None:
                    continue
                if durable.residence.is_arriving or generation_of(durable.instance) == definition.generation:
                    yield self._table.sessions[durable.number], definition

    def _is_up_to_date(self, session: Session, definition: Definition) -> bool:
        """Apply a condition's latest edit to one of its sessions if possible, and return whether it is in force."""
        may_change = self._may_publish() and session.client_id not in self._divisions.pending
        try:
            return self._edits.follow(session, definition, may_change=may_change)
        except FilterError as error:
            self._report(ConditionReport(definition.name, definition.generation, "failed", error.reason))
        except RefusedError as error:
            self._out.append(Log(f"condition {definition.name} restarts: {error.reason}"))
            self._report(ConditionReport(definition.name, definition.generation, "lost"))
        return False

    def _follow_edits(self) -> None:
        # `all` would stop at the first session that must wait, and leave the others unedited.
        self._is_editing = False in [self._is_up_to_date(*one) for one in self._sessions()]

    def _connected(self) -> set[str]:
        return {one.client_id for one in self._endpoints.values() if not one.is_closed}

    def _is_gone(self, name: str, generation: int) -> bool:
        """Return whether this generation of a condition was removed or replaced.

        A generation above the current version is newer than the known definitions, and is left alone.
        """
        definition = self._definitions.get(name)
        return generation <= self._version and (definition is None or definition.generation != generation)

    def _look(self) -> None:
        """Remove obsolete conditions with their sessions and retained results, and start those not yet running."""
        for number, endpoint in self._endpoints.items():
            definition = endpoint.runner.definition
            if endpoint.is_closed:
                continue
            connection = self._table.connections[number]
            if self._is_gone(definition.name, definition.generation) or self._is_used_up(connection.session):
                self._connections.remove(connection)
                endpoint.close()
            elif connection.session is not None:
                self._divisions.look_at(connection.session)
                if endpoint.runner.is_held and not self._must_wait(connection.session):
                    endpoint.runner.is_held = False
                    self._turns.submit(connection, endpoint.runner.publish())
        connected = self._connected()
        for client_id, durable in list(self._resident_sessions.conditions.items()):
            if client_id in connected or not durable.residence.may_end:
                continue
            name, session = part_of(client_id)[0], self._table.sessions[durable.number]
            if self._is_gone(name, generation_of(durable.instance)) or self._is_used_up(session):
                self._durable_sessions.end(session, "removed")
            elif generation_of(durable.instance) <= self._version:
                self._connect(self._definitions[name], client_id, durable.instance, is_held=self._must_wait(session))
        self._divisions.advance()
        self._follow_edits()
        self._has_unended = False
        for origin in self._retained.store.origins(PUBLISHER_PREFIX):
            name = origin[0].removeprefix(PUBLISHER_PREFIX)
            if self._is_gone(name, generation_of(origin[1])):
                note = _note_on(self._definitions.get(name))
                self._has_unended |= not self._endings.end(origin, note, may_publish=self._may_publish())
        self._confirm()

    def _is_used_up(self, session: Session | None) -> bool:
        """Return whether a part has given away all its keys, and has published all its results."""
        return session is not None and not buckets_of(session) and self._divisions.listed(session) is None

    def _must_wait(self, session: Session) -> bool:
        """Return whether a new part's results could still overtake those of the part that had its keys before."""
        part = self._divisions.listed(session)
        return part is None or part.donor is not None

    def _confirm(self) -> None:
        """Report the definitions as in force once the obsolete alarms have ended, which lets their successors start."""
        if self._is_unconfirmed and not (self._is_editing or self._has_unended or self._endings.is_busy):
            self._is_unconfirmed = False
            self._journal.close_gate()  # for the deletion of their retained results
            self._out.append(Send(COORDINATOR_PEER, DefinitionsInForce(self._version)))

    def _connect(self, definition: Definition, client_id: str, instance: int, *, is_held: bool = False) -> None:
        if not self._login.takes_durable:
            return
        try:
            runner = ConditionRunner(definition, self._limits, self._config.client_limits.publications_per_frame)
        except FilterError as error:
            self._report(ConditionReport(definition.name, definition.generation, "failed", error.reason))
            return
        runner.is_held = is_held
        self._next_connection -= 1
        endpoint = self._endpoints[self._next_connection] = ConditionEndpoint(runner, client_id, self._out)
        # The connection is unrestricted, because the definer's permission is part of the condition's filter.
        connection = self._connections.new(self._next_connection, endpoint)
        connection.hides_empties = False  # its results are publications, which further rules read
        self._connections.add(connection)
        hello = frames.Hello(
            frames.VERSION,
            client_id,
            instance,
            min(RECEIVE_WINDOW, self._config.flow.publish_window),
            durable=True,
            expires_s=self._config.durable.expires_s_max,
            max_deliver=MAX_DELIVER,
        )
        try:
            self._login.enter(connection, hello)
        except Refusal as refusal:
            self._connections.refuse(connection, refusal.bye)

    def _report(self, report: ConditionReport | None) -> None:
        if report is None or self._is_gone(report.name, report.generation):
            return
        if report.outcome != "running" or not self._definitions[report.name].has_state:
            self._out.append(Send(COORDINATOR_PEER, report))

    # Frames ------------------------------------------------------------------------------------------------------

    def _update_runner(self, endpoint: ConditionEndpoint) -> None:
        """Pass the latest edit to a runner, before it converts results."""
        runner, durable = endpoint.runner, self._resident_sessions.find(endpoint.client_id)
        latest = self._definitions.get(runner.definition.name)
        if latest is None or latest.generation != runner.definition.generation:
            latest = runner.definition
        if durable is not None:
            update_runner(runner, self._table.sessions[durable.number], latest)

    def step(self) -> None:
        if self._is_unconfirmed:
            self._confirm()
        if not self._endpoints:
            return
        for number, endpoint in list(self._endpoints.items()):
            runner, inbox, endpoint.inbox = endpoint.runner, endpoint.inbox, []
            if inbox:
                self._update_runner(endpoint)
            for frame in inbox:
                former = runner.report
                replies = runner.receive(frame, self._clock.time_us)
                if runner.report != former:
                    self._report(runner.report)
                if replies and not endpoint.is_closed:
                    self._turns.submit(self._table.connections[number], replies)
            if endpoint.is_closed and not endpoint.inbox:
                del self._endpoints[number]

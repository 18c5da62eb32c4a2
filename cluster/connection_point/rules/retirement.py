"""Deletes a retired or erased device's state from rules, at the request of a client or of the coordinator."""

from collections.abc import Sequence

from cluster.conditions.definition import check_device
from cluster.connection_point.journal import Journal
from cluster.connection_point.retained.erasing import RetainedErasure
from cluster.connection_point.rules.runner import ROW_US, RuleRunner, is_migrating
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.rule_subscription import RuleSubscription
from cluster.errors import RefusedError
from cluster.messages import COORDINATOR_PEER, Send
from cluster.messages.conditions import Device, DeviceRetired, RetireDevice
from cluster.messages.erasures import ErasureRequest
from cluster.rules.rows import RuleResult
from cluster.wire.frames import Define, Defined, Refused
from cluster.wire.results import PUBLISHER_PREFIX, publisher_of


class Retirement:
    """Handles the requests to retire a device. Each reply waits until the change is on disk."""

    def __init__(
        self, clock: Clock, out: Output, journal: Journal, rule_runner: RuleRunner, retained: RetainedErasure
    ) -> None:
        self._clock = clock
        self._out = out
        self._journal = journal
        self._rule_runner = rule_runner
        self._retained = retained

    def retire_for_client(self, session: Session, frame: Define, number: int) -> int:
        """Delete a device's state from one of a client's rules. Return the estimated CPU time in microseconds."""
        subscription = session.rule_subscriptions.get(number)
        try:
            check_device(frame.device)
            if subscription is None or subscription.running_rule is None:
                raise RefusedError(f"subscription {number} has no rule", code="no_rule")
            if is_migrating(subscription):
                raise RefusedError("the rule is moving to another connection point: try again", code="busy")
        except RefusedError as error:
            self._out.write(session, Refused(frame.request, error.code, error.reason, None, None))
            return ROW_US
        cost = ROW_US * (1 + len(subscription.running_rule.rows))
        self._out.write_when_stored(session, Defined(frame.request, [], int(self._retire(subscription, frame.device))))
        return cost

    def retire_for_coordinator(self, request: RetireDevice) -> None:
        """Delete a device's state from one condition, or from all rules if the request names none."""
        client_id = PUBLISHER_PREFIX + request.condition
        affected = [
            one
            for one in self._rule_runner.running()
            if not request.condition or publisher_of(one.session.client_id) == client_id
        ]
        settled = [one for one in affected if not is_migrating(one)]
        if request.erasure is not None and not self._step_erasure(request.erasure, settled):
            return  # the coordinator repeats its request, which continues the search
        changed = [one for one in settled if self._apply(one, request)]
        # A divided condition has parts at several connection points. It is reported by name, so that it counts once.
        divided = [
            publisher_of(one.session.client_id)
            for one in changed
            if one.running_rule is not None and one.running_rule.buckets is not None
        ]
        is_complete = not any(map(is_migrating, affected))
        reply = DeviceRetired(request.number, len(changed) - len(divided), is_complete, tuple(divided))
        self._journal.close_gate()  # holds the reply back until the current batch is on disk
        self._out.append(Send(COORDINATOR_PEER, reply))

    def erase_in_restored_rules(self, erasures: Sequence[ErasureRequest]) -> None:
        """Delete the devices that were erased before this process started from all rules, and let their timers run."""
        if not self._rule_runner.may_have_erased_readings:
            return
        for keys in dict.fromkeys(one.keys for one in erasures):
            # Each pass reads all keys of a rule, so the requests share it. A rule ignores their times.
            devices = tuple(name for one in erasures if one.keys == keys for name in one.devices)
            combined = ErasureRequest(devices, keys, until_us=0)
            for subscription in self._rule_runner.running():
                if not is_migrating(subscription):  # a migrating rule fires no timers
                    self._erase(subscription, combined)
        self._rule_runner.may_have_erased_readings = False

    def _step_erasure(self, erasure: ErasureRequest, rules: list[RuleSubscription[Session]]) -> bool:
        """Continue the search for erased retained messages, and return whether it is complete.

        Erasing a rule reads all its keys, so it is not part of each step. A long search begins with it, to keep the
        rules from emitting erased values meanwhile. The caller does it at the end, when more rules may have moved here.
        """
        is_first_step = not self._retained.is_searching(erasure)
        if self._retained.step(erasure):
            return True
        if is_first_step:
            for subscription in rules:
                self._erase(subscription, erasure)
        return False

    def _apply(self, subscription: RuleSubscription[Session], request: RetireDevice) -> bool:
        if request.erasure is None:
            return self._retire(subscription, request.device)
        return self._erase(subscription, request.erasure)

    def _erase(self, subscription: RuleSubscription[Session], erasure: ErasureRequest) -> bool:
        assert subscription.running_rule is not None, "the rule is running"
        return self._queue(subscription, subscription.running_rule.erase(erasure, self._clock.time_us))

    def _retire(self, subscription: RuleSubscription[Session], device: Device) -> bool:
        """Delete a device's state in a running rule, queue the results, and return whether the rule had such state."""
        assert subscription.running_rule is not None, "the rule is running"
        return self._queue(subscription, subscription.running_rule.retire(device, self._clock.time_us))

    def _queue(self, subscription: RuleSubscription[Session], results: list[RuleResult]) -> bool:
        if results:
            self._rule_runner.store.changed(subscription)
            self._rule_runner.schedule(subscription)
            self._rule_runner.push(subscription.session, subscription.number, results)
        return bool(results)

"""Mutants that lose, duplicate or misroute the results of defined conditions; see `mutants.py`."""

from cluster.conditions.instances import new_instance
from cluster.conditions.publication import ResultWriter
from cluster.conditions.runner import ConditionRunner
from cluster.connection_point.conditions.running import RunningConditions
from cluster.connection_point.delivery import notification_intake
from cluster.connection_point.retained.store import RetainedStore
from cluster.coordinator.conditions import ConditionKeeper
from cluster.coordinator.records import State
from cluster.wire import frames
from tests.sim.mutants import mutant


@mutant("a result leaves the queue before its publication is acknowledged", seeds=30, scenario="conditions_crash")
def result_settled_early(replace):
    original = ConditionRunner.publish

    def publish(self):
        out = original(self)
        return [*out, frames.Consumed(self._in_flight[-1].position)] if self._in_flight else out

    replace(ConditionRunner, "publish", publish)


@mutant("a condition publishes as another instance at its next home", seeds=30, scenario="conditions_moves")
def condition_changes_instance(replace):
    original = RunningConditions._connect

    def connect(self, definition, client_id, instance, **options):
        original(self, definition, client_id, new_instance(definition.generation, self._clock.time_us), **options)

    replace(RunningConditions, "_connect", connect)


@mutant("a new coordinator takes conditions for lost before it knows all homes", seeds=30, scenario="conditions_crash")
def condition_lost_too_soon(replace):
    replace(
        ConditionKeeper,
        "_is_cluster_ready",
        property(lambda self: self._shared.state in (State.SERVING, State.RESUMING)),
    )


@mutant("every subscription that a result matches gets it", seeds=10, scenario="conditions")
def results_for_everybody(replace):
    original = notification_intake.addressed
    replace(notification_intake, "addressed", lambda one, chunk: original(one, chunk) if one.is_condition else chunk)


@mutant("a result does not replace the former one of its key", seeds=10, scenario="conditions")
def results_pile_up(replace):
    replace(ResultWriter, "_replacing_key", lambda *_: "")


@mutant("the results of a removed condition stay valid", seeds=10, scenario="conditions")
def results_outlive_their_condition(replace):
    replace(RetainedStore, "remove_all", lambda *_: None)

"""Starts, monitors and replaces the Ray actors (`actors/slice_actor.py` and `actors/coordinator_actor.py`).

active_coordinator  what the active coordinator runs
succession          the interface of the election of the active coordinator
lock_succession     the election by a file lock
standby             keeps a standby coordinator on the same machine
lease_succession    the election by a lease in the external store
remote_standby      keeps standby coordinators on other machines
supervisor          starts, monitors and stops slices
spares              the pool of preloaded slice processes
spare_pools         one such pool for each machine
node_watch          lists and probes the machines
path_checks         checks whether a machine reaches another, the store or the object storage
draining            the parts of a drain that need Ray or the lease
autoscaling         runs the autoscaler in the coordinator's process
growing             requests nodes from Ray, and has unneeded ones drained
processes           Ray options and process setup for all actors
"""

"""The Ray actors, and how they are started, monitored and replaced.

roles               the actor of a slice
coordinator         the actor of the coordinator, active or on standby
active_coordinator  what the active coordinator runs
succession          the lock that elects the active coordinator
standby             keeps a standby coordinator running
supervisor          starts, monitors and stops slices
spares              the pool of preloaded slice processes
autoscaling         runs the autoscaler in the coordinator's process
processes           Ray options and process setup for all actors
"""

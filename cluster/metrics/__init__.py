"""The cluster's metrics.

catalogue     every exported metric: name, labels, unit, help text
histogram     fixed-bucket histograms
waits         the time to PUBACK, the age of subscribers' queues, and waits for the disk
measures      per-slice busy time, latency and backlog, and the Report sent to the coordinator
busiest       a sample-based estimate of the subscriptions with the most matches
observed      the coordinator's snapshot of all slices for the autoscaler, and its own counters
aggregates    rates, latencies and backlogs per slice and layer, for `kittiwake status`
load          the part of a slice's busy time that its work needs
series        a slice's counters as Prometheus series
health        the health verdict as a Prometheus metric
groups        the backlog and members of the worker groups as Prometheus series
"""

"""The stages that turn metrics into a layer's size. `decider.py` describes their order.

layer          runs the stages for one layer
burn           error budget burn rates of latency objectives
triggers       propose a size from the metrics
forecast       predicts the publication rate
gates          limit growth by cost and efficiency
guards         limit changes by backlog, free cores and the disruption budget
shortage       counts the processes that wait for a node
effectiveness  blocks growth after a scale-out that did not help
rates          stabilisation windows, delays and rate limits
partitioning   chooses between matcher partitions and copies
"""

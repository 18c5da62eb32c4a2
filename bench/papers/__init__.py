"""The algorithms of the papers behind Kittiwake, measured beside its index. See docs/benchmarks.md for results.

sgim       Statistical Group Index Matching
forest     the covering forest
routing    four ways to spread subscriptions and publications over matchers
boxes      a filter as one interval for each attribute, for the forest and for routing
engines    compares SGIM and the forest with the index
matchers   compares the four ways of routing
measuring  batches, CPU time and comparable results

These run the papers' scenarios with the product itself:

footprint      the messages and bytes of sources that sleep, beside Mosquitto
walkers        sensor selection with simulated walkers
state_filters  the thesis's 22 of 6,600 readings
journey        the thesis's journey planner
quadtree       the thesis's quadtree
"""

"""The algorithms of the papers behind Kittiwake, measured beside its index. See docs/benchmarks.md for results.

sgim       Statistical Group Index Matching
forest     the covering forest
routing    four ways to spread subscriptions and publications over matchers
boxes      a filter as one interval for each attribute, for the forest and for routing
engines    compares SGIM and the forest with the index
matchers   compares the four ways of routing
measuring  batches, CPU time and comparable results
"""

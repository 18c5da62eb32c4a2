"""Compares a worker's estimated capacity with its true one. `docs/benchmarks/scaling.md` describes the method.

command   the options, and the table of results
loads     draws loads from a seed, and makes their readings and filters
clients   the publishers and subscribers
fleet     offers a load at a rate, or without pause
trial     starts the brokers, and measures one load
"""

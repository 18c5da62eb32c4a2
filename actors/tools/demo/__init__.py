"""`kittiwake demo`: a local cluster with simulated city data, whose deliveries are checked independently.

proof   runs the cluster, the publisher and the subscribers, and prints the result
growth  follows the cluster's split, and adds a matcher
oracle  computes the expected deliveries in separate processes
tally   counts the actual deliveries and compares them with the oracle's
city    keeps replaying the city for the web page afterwards
"""

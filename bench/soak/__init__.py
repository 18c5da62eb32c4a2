"""Runs a cluster for a long time under faults, and checks that its use of memory, files and disk levels off.

__main__   starts the cluster, injects the faults and prints the results
fleet      the devices, the subscribers and the webhook's endpoint, which check every reading
usage      samples the resources of the cluster's processes
"""

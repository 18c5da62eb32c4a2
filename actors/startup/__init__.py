"""Helpers for starting a cluster and for finding the running ones.

obstacles      checks ports, folders and certificates before a start
local_ray      starts Ray on loopback
interrupting   lets signals interrupt a blocking call
ray_output     filters Ray's console output
progress       reports slow steps
run_files      the registry of the clusters that run on this machine
addresses      the addresses at which clients reach a running cluster
run_record     finds a detached cluster through the store
ray_facts      queries the nodes of a Ray cluster, and ends its actors
services       detects and stops systemd services
"""

"""Helpers for starting a cluster and for finding the running ones.

obstacles      checks ports, folders and certificates before a start
owners         records whose the data directory, the output and the lake are
local_ray      starts Ray on loopback
ray_folder     that Ray's private folder for sockets and logs
ray_needs      what that Ray needs in order to start another process
ray_service    runs the head or a node of a Ray cluster under systemd
ray_worker     the entry point of that Ray's workers
lean_ray       keeps Ray from loading unused libraries
worker_logs    follows the workers' output, and deletes old log files
interrupting   lets signals interrupt a blocking call
ray_output     filters Ray's console output
progress       reports slow steps
run_files      the registry of the clusters that run on this machine
starting       lists the clusters that are still starting on this machine
addresses      the addresses at which clients reach a running cluster
run_record     finds a detached cluster through the store
replacement    prepares the processes that replace a running detached cluster
ray_facts      queries the nodes of a Ray cluster, and ends its actors
services       detects, notifies and stops systemd services
"""

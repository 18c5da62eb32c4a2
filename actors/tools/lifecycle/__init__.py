"""Operates a cluster together with its services.

cluster_services  what the coordinator of a cluster with a store runs in place of `kittiwake up`
detached          starts, attaches to and stops a cluster that outlives `kittiwake up`
reloading         applies a changed configuration file to a running cluster
service_files     lists the files that the services read when they are restarted
"""

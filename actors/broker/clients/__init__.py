"""What the commands and services use to act as clients of a cluster.

admin_client   sends admin requests to the coordinator
erasures       has the cluster delete its state about erased devices
service_login  logs the cluster's own services in to it
service_load   reports the CPU use of a process that does not scale
publishing     publishes from an iterator, for the commands and the demo
dead_letters   reads dead letters, and queues them again
"""

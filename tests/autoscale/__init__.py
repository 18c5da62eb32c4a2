"""Runs the autoscaler against a seeded simulation of a cluster, covering hours of load in seconds."""

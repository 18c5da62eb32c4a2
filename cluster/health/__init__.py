"""Decides whether the system is healthy.

verdict          finds the faults, and says what to do about each
paths            describes the broken paths between machines and servers
pipeline_status  the status of the Spark pipeline
"""

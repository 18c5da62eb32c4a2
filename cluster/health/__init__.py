"""Decides whether the system is healthy.

verdict          finds the faults, and says what to do about each
pipeline_status  the status of the Spark pipeline
"""

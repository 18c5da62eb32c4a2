"""Makes a slice a member of the cluster.

member  what every slice does as a member: joining, heartbeats, reports and leaving
fence   stops a connection point that is cut off
"""

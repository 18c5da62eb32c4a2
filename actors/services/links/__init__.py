"""Runs `kittiwake link`. `cluster/links/` decides what is forwarded.

brokers  the addresses of a link's two brokers, and how to reach them
health   adds the links on this machine to a cluster's health verdict
running  runs the uplinks of a link, with their privacy rules and status
"""

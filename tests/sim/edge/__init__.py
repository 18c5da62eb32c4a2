"""Simulates a gateway, its uplink and a cluster upstream, with cuts, crashes, failing disks and wrong clocks."""

"""Evaluates policies without a live cluster.

plant      a queueing model of the cluster
replay     runs a policy against recorded signals
scorecard  totals cost, missed objectives and oscillations
"""

"""Prometheus endpoints and their discovery, the status as text, and the check whether a machine may be lost.

exporter, discovery      serve one process's metrics, and list the endpoints of all processes
status_text, text_table  the phrases and tables that the commands and the console show
machine_loss             decides whether the cluster would survive the loss of any one machine
"""

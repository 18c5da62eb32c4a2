"""What every process needs, and the handling of other processes.

logs           the format of every process's log, and summaries of repeated lines
streams        keeps a blocked or broken stdout or stderr from harming a long-running command
priority       lowers the scheduling priority of long computations
beat           aligns periodic polls, so that they share a wake-up
tasks          keeps background tasks alive
garbage        keeps the pauses of the garbage collector short
release        keeps processes of different releases out of one cluster
child_process  runs the web, sink and pipeline processes, and restarts them
process_table  reads processes and their listening sockets
extras         names the extra that installs a missing module
"""

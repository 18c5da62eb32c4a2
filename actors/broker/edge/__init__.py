"""`kittiwake edge`: a complete broker in one process, without Ray, and the uplink of a site.

broker        starts and stops the coordinator and the slices on one event loop
supervisor    starts, replaces and stops the slices for the coordinator
site          connects a running broker to its upstream
settings      the keys of the configuration file that belong to the uplink
privacy_file  reads the privacy rules, and again when the file changes
control       the socket through which commands query a running uplink
watchdog      ends an edge that hangs
"""

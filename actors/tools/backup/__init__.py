"""Backs up a cluster while it serves, and restores it in another folder.

databases        copies the SQLite files as they all were at one instant
store            exports a store in PostgreSQL as a data directory
output           copies the matched output
references       finds and rewrites the paths in the configuration and in the files that it names
sessions         gives the restored durable sessions new identities
copied_sessions  does the same for the sessions that a rollback puts back into a store
archive          the backup's file format: writes, verifies and extracts it
making           `kittiwake backup`
restoring        `kittiwake restore`
rollback         `kittiwake store rollback`
"""

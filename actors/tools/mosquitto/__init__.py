"""Converts a Mosquitto configuration to a Kittiwake configuration and users file, for `kittiwake import mosquitto`.

The conversion follows the behaviour of Mosquitto 2. Where Kittiwake cannot express a setting exactly, the result grants
less access than Mosquitto did, and the report names the source line.

source         reads text files into numbered lines, and collects the report
conf           parses mosquitto.conf into listeners and global options
passwords      parses the password file
acl            parses the ACL file, and selects the rules that apply to one user
topic_filters  converts ACL rules to a role's filter
listeners      converts the listeners
limits         converts the global limits, and reports the remaining options
users          converts logins and ACLs to users and roles
conversion     combines the parts into the text of the two files
"""

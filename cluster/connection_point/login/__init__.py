"""A client's login, from its credentials to its session.

availability    decides when the ports accept clients
authentication  checks credentials, and delays refusals
login           validates Hello and attaches a session
referrals       sends new subscribers to a partner cluster during a burst
older_logins    ends what a newer login has made obsolete
takeovers       orders an MQTT client's new connection after its old one
"""

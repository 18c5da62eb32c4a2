"""A client's login, from its credentials to its session."""

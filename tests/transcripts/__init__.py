"""Golden-file tests: each transcript lists commands to a cluster and all the messages that they cause."""

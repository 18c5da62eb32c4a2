"""The path of a subscription from its client to the matchers."""

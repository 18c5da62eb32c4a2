"""The access point, which routes publications and subscription changes to the matchers."""

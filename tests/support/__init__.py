"""Helpers that tests of several folders use. The helpers of a single folder stay in that folder."""

"""A whole cluster in one process, for the tests of an application. Requires the `testing` extra."""

from cluster.testing import LocalCluster

__all__ = ["LocalCluster"]

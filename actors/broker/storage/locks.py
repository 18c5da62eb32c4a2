"""Detects file systems that do not support file locks."""

import errno

UNSUPPORTED = {errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL}
"""The errors that `flock` raises on a file system that does not support locks."""

"""`python terminal.py COMMAND...` becomes the command, whose stderr passes through a terminal."""

import contextlib
import os
import pty
import sys
import tty

if __name__ == "__main__":
    outer, inner = pty.openpty()
    tty.setraw(inner)
    if not os.fork():
        os.close(inner)
        os.close(1)
        with contextlib.suppress(OSError):  # Linux reports the end as an error
            while data := os.read(outer, 4096):
                os.write(2, data)
        os._exit(0)
    os.dup2(inner, 2)
    os.execv(sys.argv[1], sys.argv[1:])

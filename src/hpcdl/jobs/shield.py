"""python shield.py NUMBER,NUMBER COMMAND: run the command with only these signals blocked. It starts at once."""

import os
import signal
import sys

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_SETMASK, map(int, filter(None, sys.argv[1].split(","))))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, which the ranks would inherit
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[2], sys.argv[2:])

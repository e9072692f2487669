"""python shield.py NUMBER,NUMBER COMMAND: run the command with these signals blocked. It starts in milliseconds."""

import os
import signal
import sys

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, map(int, sys.argv[1].split(",")))
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, which the ranks would inherit
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[2], sys.argv[2:])

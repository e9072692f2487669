"""python idle_task.py NUMBER,NUMBER: print a line for each of these signals that arrives, until the input ends."""

import os
import signal
import sys

if __name__ == "__main__":
    for number in sys.argv[1].split(","):
        signal.signal(int(number), lambda received, _: os.write(1, b"hpcdl-signal %d\n" % received))
    sys.stdin.buffer.read()

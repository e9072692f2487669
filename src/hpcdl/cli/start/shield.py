"""python shield.py COMMAND: run Open MPI's daemon with the signals blocked that SLURM sends to ask for a stop.

The daemon would die of them, and take its ranks along. It unblocks all signals for those.
"""

import os
import signal
import sys

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM])
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, which the ranks would inherit
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])

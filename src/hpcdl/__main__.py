"""python -m hpcdl is the hpcdl command."""

import sys

from hpcdl.comm.exit_status import report_exit
from hpcdl.comm.reporter import become_reporter

if __name__ == "__main__":
    become_reporter()  # before the imports that only the rank needs
    from hpcdl.cli.main import main

    with report_exit():
        sys.exit(main())

"""python -m hpcdl is the hpcdl command."""

import sys

from hpcdl.comm.exit_status import report_exit
from hpcdl.comm.reporter import become_reporter

if __name__ == "__main__":
    if sys.argv[1:2] != ["start"]:  # which is no rank, whatever its job has inherited
        become_reporter()  # before the imports that only the rank needs
    from hpcdl.cli.main import main

    with report_exit():
        sys.exit(main())

"""python -m hpcdl is the hpcdl command."""

import sys

from hpcdl.cli.main import main
from hpcdl.comm.exit_status import report_exit

if __name__ == "__main__":
    with report_exit():
        sys.exit(main())

"""python -m hpcdl.run is hpcdl run."""

from hpcdl.comm.exit_status import report_exit
from hpcdl.comm.reporter import become_reporter
from hpcdl.launch import main

if __name__ == "__main__":
    become_reporter()
    with report_exit():
        main()

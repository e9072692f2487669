"""python -m hpcdl.run is hpcdl run."""

from hpcdl.comm.exit_status import report_exit
from hpcdl.launch import main

if __name__ == "__main__":
    with report_exit():
        main()

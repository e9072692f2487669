"""python -m hpcdl.run is hpcdl run."""

from hpcdl.ranks.exit_status import report_exit
from hpcdl.run import main

if __name__ == "__main__":
    with report_exit():
        main()

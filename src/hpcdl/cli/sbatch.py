"""The entry point of released job files, which evaluate what python -m hpcdl.cli.sbatch prints."""

import sys

from hpcdl.compat.job_files import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

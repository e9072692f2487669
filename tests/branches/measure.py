"""Run a command with probes in hpcdl, and keep in build/branches which test takes which branch."""

import os
import shutil
import subprocess
import sys

from probes import SOURCES, Probes, cached
from record import FOLDER, SIZE

shutil.rmtree(FOLDER, ignore_errors=True)
FOLDER.mkdir(parents=True)
(FOLDER / "current").write_text("collection")
os.environ["PYTEST_ADDOPTS"] = "--assert=plain"  # else pytest compiles hpcdl itself, as it does every plugin
probes = Probes()
try:
    for source in SOURCES:
        probes.compile(source)
    assert len(probes.places) <= SIZE
    (FOLDER / "places").write_text("\n".join(probes.places))
    sys.exit(subprocess.call(sys.argv[1:]))
finally:
    for source in SOURCES:
        cached(source).unlink(missing_ok=True)

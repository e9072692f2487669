"""Python finds this on its path (run.sh): CuPy and torch get the emulated devices, whose modules nobody can import."""

import os
import sys
from contextlib import contextmanager

FOLDERS = [os.path.join(os.path.dirname(os.path.dirname(__file__)), name) for name in ("fakecuda", "torchdevice")]


@contextmanager
def emulators_on_the_path():
    sys.path.extend(FOLDERS)
    try:
        yield
    finally:
        for folder in FOLDERS:
            sys.path.remove(folder)
        for name in [name for name in sys.modules if name.startswith(("fakecuda", "torchdevice", "fault_switch"))]:
            del sys.modules[name]


with emulators_on_the_path():
    import fakecuda
    import torchdevice_loader

    fakecuda.install()
    torchdevice_loader.install(emulators_on_the_path)

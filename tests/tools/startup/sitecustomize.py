"""Speed up the processes that tests start; conftest.py puts this folder on their path.

Importing torch creates a million objects that live until exit. Scanning them, during the import and again at exit, is
a third of the run time of a short job. Objects created after the import are collected as usual.
"""

import gc
import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

LARGE = ("torch", "torch._dynamo", "torch.distributed.tensor", "transformers", "datasets")


class FreezeDuringImports:
    """A finder that finds nothing: Python calls it for each submodule of a large import."""

    @staticmethod
    def find_spec(name, path=None, target=None):
        specs = (getattr(sys.modules.get(large), "__spec__", None) for large in LARGE)
        if any(getattr(spec, "_initializing", False) for spec in specs):
            gc.freeze()
        if name == "torch.utils.flop_counter":  # it would report that Triton, which is hidden below, is missing
            sys.modules["logging"].getLogger(name).disabled = True


sys.meta_path.insert(0, FreezeDuringImports)

# Triton, which torch's compiler imports, reports its frozen objects as leaks at exit. Only a real GPU needs it.
if not any(map(os.path.exists, ("/dev/nvidiactl", "/dev/kfd"))):
    sys.modules.setdefault("triton", None)

if __name__ == "sitecustomize" and "TEST_FORK_SERVER" in os.environ:
    import fork_server

    fork_server.hand_over()

# Python runs only the first sitecustomize on its path; the GPU emulators and some installations have one too.
if __name__ == "sitecustomize":
    later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
    if following := PathFinder.find_spec(__name__, later):
        following.loader.exec_module(module_from_spec(following))

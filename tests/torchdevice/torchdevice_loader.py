"""Give torch the emulated devices when it is imported."""

import sys
from contextlib import nullcontext
from importlib.abc import MetaPathFinder
from importlib.machinery import PathFinder


class Emulating(MetaPathFinder):
    """Loads the emulator just before torch, which asks only once whether there is CUDA."""

    def __init__(self, during_import):
        self._during_import = during_import

    def find_spec(self, name, path=None, target=None):
        spec = PathFinder.find_spec(name) if name == "torch" else None
        if spec is not None:
            execute = spec.loader.exec_module

            def exec_module(module):
                with self._during_import():
                    import torchdevice  # noqa: F401

                    execute(module)
                    import torchdevice_batch_norm  # noqa: F401
                    import torchdevice_bindings  # noqa: F401

            spec.loader.exec_module = exec_module
        return spec


def install(during_import=nullcontext):
    sys.meta_path.insert(0, Emulating(during_import))

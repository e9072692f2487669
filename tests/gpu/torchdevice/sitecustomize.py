"""Python finds this on its path (run.sh)."""

import os

import torchdevice_loader

torchdevice_loader.install()
if "FAKECUDA_BUILT" in os.environ:  # Python runs only the first sitecustomize on its path
    import fakecuda

    fakecuda.install()

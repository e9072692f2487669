"""horovod.torch is hpcdl.horovod."""

import sys

import hpcdl.horovod

sys.modules[__name__] = hpcdl.horovod

"""Classes, flags and stored states of earlier releases, in terms of today's. `hpcdl.moved` serves their import paths.

Nothing here changes another module: where an old spelling comes in, that module imports from here and says so.
"""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)

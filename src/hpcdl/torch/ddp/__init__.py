"""DistributedDataParallel and DistributedOptimizer: buckets, their reduction, and one file for each further feature.

Start with core.py and reduction.py, the path from a gradient hook to a collective. reducer.py attaches the features.
"""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)

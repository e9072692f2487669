"""One all-reduce by hpcdl."""

import numpy

import hpcdl

hpcdl.allreduce(numpy.ones(4))

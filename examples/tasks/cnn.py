"""The task of src/hpcdl/tasks/cnn.py: mpiexec -n 2 hpcdl train examples/tasks/cnn.py"""

from hpcdl.tasks.cnn import data, loss, measure, model, optimizer

__all__ = ["data", "loss", "measure", "model", "optimizer"]

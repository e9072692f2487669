"""The task of src/hpcdl/tasks/gpt.py: mpiexec -n 2 hpcdl train examples/tasks/gpt.py"""

from hpcdl.tasks.gpt import data, loss, measure, metrics, model, optimizer, predict

__all__ = ["data", "loss", "measure", "metrics", "model", "optimizer", "predict"]

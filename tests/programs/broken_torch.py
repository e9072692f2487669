"""Train over a torch in which one private name is broken: python broken_torch.py BACKEND RANKS NAME...

Each name gets two forked workers, of which RANKS have it broken. Run it with TORCH_DEVICE_BACKEND_AUTOLOAD=0. A line of
JSON for each name has the workers' results, and what they printed.
"""

import json
import multiprocessing
import os
import pkgutil
import sys
import tempfile
from contextlib import redirect_stderr
from io import StringIO

import torch
import torch._dynamo
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import hpcdl_backend


def hide(path):
    """Make hpcdl miss a name that torch itself still finds, as after a renaming."""
    where, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(where)

    class Renamed(type(owner)):
        def __getattribute__(self, asked):
            if asked == name and sys._getframe(1).f_globals["__name__"].startswith("hpcdl"):
                raise AttributeError(f"{where} has no attribute {name}")
            return super().__getattribute__(asked)

    owner.__class__ = Renamed


def damage(name):
    helper = c10d._new_process_group_helper
    if name == "signature":
        c10d._new_process_group_helper = lambda *arguments, **named: helper(*arguments, **named)
    elif name == "new question":  # as torch 2.16's flight recorder had
        register = c10d._register_process_group
        c10d._register_process_group = lambda name, group: (group._backend_id(group.GLOO), register(name, group))
    elif name == "no MPI":
        os.environ["MPI4PY_LIBMPI"] = "/nowhere/libmpi.so"
    else:
        hide(name)


def work(name, rank, folder, results):
    if str(rank) in sys.argv[2]:
        damage(name)
    with redirect_stderr(StringIO()) as printed:
        hpcdl_backend.register()
        try:
            dist.init_process_group(sys.argv[1], f"file://{folder}/store", rank=rank, world_size=2)
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
            dist.all_reduce(x := torch.ones(1), group=dist.new_group([0, 1]))
            model(x * rank).backward()
            found = [dist.group.WORLD.name(), model.module.weight.grad.item()]
            dist.barrier()
            dist.destroy_process_group()
        except Exception as error:
            found = repr(error)
    results.put([rank, found, printed.getvalue()])


for name in sys.argv[3:]:
    fork, folder = multiprocessing.get_context("fork"), tempfile.mkdtemp(dir=os.getcwd())
    results = fork.SimpleQueue()
    workers = [fork.Process(target=work, args=(name, rank, folder, results)) for rank in range(2)]
    for worker in workers:
        worker.start()
    _, found, printed = zip(*sorted(results.get() for _ in workers), strict=True)
    for worker in workers:
        worker.join()
    print(json.dumps([name, found, "".join(printed)]), flush=True)

"""Record what hpcdl changes in a process at each stage: mpiexec -n 2 python process_snapshots.py library|run FOLDER

Each rank writes FOLDER/RANK.json, with a list of changes for each heading of docs/reference/imports.md.
"""

import atexit
import gc
import json
import os
import resource
import signal
import sys
import warnings
from functools import partial
from importlib import import_module
from multiprocessing import util
from pathlib import Path
from types import FunctionType, MethodType

import mpi4py
import torch
import torch.distributed as dist
from mpi4py import MPI

import hpcdl
import hpcdl.launch

SOURCE = str(Path(hpcdl.__file__).parents[1] / "hpcdl")
SETTINGS = {
    "signal.set_wakeup_fd": lambda: wakeup_fd(),
    "sys.path": lambda: [each for each in sys.path if each.startswith(SOURCE)],
    "sys.meta_path": lambda: [each for each in sys.meta_path if is_hpcdls(each)],
    "sys.argv": lambda: [*sys.argv],
    "sys.stdout": lambda: (sys.stdout, sys.stdout.line_buffering),
    "sys.stderr": lambda: sys.stderr,
    "sys.settrace": lambda: (sys.gettrace(), sys.getprofile()),
    "sys.setswitchinterval": sys.getswitchinterval,
    "sys.setrecursionlimit": sys.getrecursionlimit,
    "gc": lambda: (gc.isenabled(), gc.get_threshold(), [*filter(is_hpcdls, gc.callbacks)]),
    "warnings.showwarning": lambda: warnings.showwarning,
    "os.chdir": os.getcwd,
    "os.sched_setaffinity": lambda: os.sched_getaffinity(0),
    "mpi4py.rc": lambda: {**vars(mpi4py.rc)},
    "torch.set_num_threads": torch.get_num_threads,
    "torch.set_default_dtype": torch.get_default_dtype,
    "torch.use_deterministic_algorithms": torch.are_deterministic_algorithms_enabled,
}
registrations = []
"""The calls whose effect cannot be read back."""
previous, changes = {}, {}


def is_hpcdls(value):
    """Return whether this is a function or an object of hpcdl's, whatever `wraps` has copied onto it."""
    kind = type(value)
    if kind is FunctionType:
        return value.__code__.co_filename.startswith(SOURCE)
    if kind in (MethodType, staticmethod, classmethod):
        return is_hpcdls(value.__func__)
    if kind is partial:
        return any(map(is_hpcdls, (value.func, *value.args)))
    if kind is property:
        return is_hpcdls(value.fget)
    return str(vars(value if issubclass(kind, type) else kind).get("__module__")).startswith("hpcdl")


def record_calls(owner, name, label):
    function = getattr(owner, name)

    def recording(*arguments, **keywords):
        if any(map(is_hpcdls, (*arguments, *keywords.values()))) or sys._getframe(1).f_code.co_filename.startswith(
            SOURCE
        ):
            registrations.append(label)
        return function(*arguments, **keywords)

    setattr(owner, name, recording)


def record_mallopt(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] == "mallopt" and "mallopt" not in registrations:
        registrations.append("mallopt")


def foreign_attributes():
    """Yield the name and value of all that other packages' modules and classes hold, also in tables of hooks."""
    classes = set()
    for module_name, module in [*sys.modules.items()]:
        if module_name.startswith(("hpcdl", "horovod", "__")) or not hasattr(module, "__dict__"):
            continue
        for name, value in [*vars(module).items()]:
            path = f"{module_name}.{name}"
            yield path, value
            if issubclass(type(value), dict) and name.endswith("hooks"):
                yield from ((path, hook) for hook in [*value.values()])
            elif issubclass(type(value), type) and value not in classes and not is_hpcdls(value):
                classes.add(value)
                prefix = f"{value.__module__}.{value.__name__}"
                yield from ((f"{prefix}.{key}", member) for key, member in [*vars(value).items()])


def wakeup_fd():
    signal.set_wakeup_fd(current := signal.set_wakeup_fd(-1))
    return current


def snapshot():
    state = {name: read() for name, read in SETTINGS.items()}
    state |= {name: resource.getrlimit(value) for name, value in vars(resource).items() if name.startswith("RLIMIT_")}
    del state["RLIMIT_OFILE"]  # another name of RLIMIT_NOFILE
    state |= {each.name: signal.getsignal(each) for each in signal.Signals}
    state |= {f"SIGRTMIN+{step}": signal.getsignal(signal.SIGRTMIN + step) for step in range(1, 16)}
    state |= {name: value for name, value in os.environ.items() if name != "TORCHINDUCTOR_CACHE_DIR"}  # torch sets it
    # A function that a package re-exports is listed once, under its shortest name.
    patches = [(path, value) for path, value in foreign_attributes() if is_hpcdls(value)]
    patches.sort(key=lambda patch: -len(patch[0]))
    unique = {(path.rpartition(".")[2], id(value)): (path, value) for path, value in patches}
    return state | dict(unique.values())


def end_stage(heading):
    """Note what has changed since the last stage."""
    state = snapshot()
    changed = [name for name in previous.keys() | state.keys() if previous.get(name) != state.get(name)]
    changes[heading] = sorted([*changed, *registrations])
    registrations.clear()
    previous.clear()
    previous.update(state)


def train(wrap_model, wrap_optimizer):
    torch.manual_seed(0)
    model = wrap_model(torch.nn.Linear(4, 4))
    optimizer = wrap_optimizer(torch.optim.SGD(model.parameters(), 0.1), model)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
    return model, optimizer


def use_library():
    from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, ShardedOptimizer

    end_stage("`import hpcdl.torch`")
    hpcdl.iallreduce(torch.ones(4)).wait()
    end_stage("The first collective")
    dist.init_process_group("hpcdl")
    dist.all_reduce(torch.ones(4), async_op=True).get_future().wait()
    dist.destroy_process_group()
    end_stage("The first process group")
    train(lambda model: model, lambda optimizer, _: DistributedOptimizer(optimizer))
    model, _ = train(DistributedDataParallel, lambda optimizer, _: optimizer)
    with model.join():
        model(torch.ones(2, 4)).sum().backward()
    end_stage("Gradient hooks")
    model, _ = train(lambda model: model, partial(ShardedOptimizer, overlap=True, share_parameters=False))
    model(torch.ones(2, 4))
    end_stage("The sharded optimiser")
    import_module("hpcdl.horovod").init()
    with hpcdl.preemption():
        hpcdl.barrier()
    end_stage("Other calls")


def use_launcher():
    hpcdl.barrier()
    end_stage("")
    hpcdl.launch.main(["-c", "pass"])
    end_stage("`hpcdl run`")


def main():
    way, folder = sys.argv[1:]
    record_calls(atexit, "register", "atexit")
    record_calls(os, "register_at_fork", "os.register_at_fork")
    record_calls(util.Finalize, "__init__", "multiprocessing.util.Finalize")
    sys.addaudithook(record_mallopt)
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))  # too low
    end_stage("")
    {"library": use_library, "run": use_launcher}[way]()
    del changes[""]
    Path(folder, f"{MPI.COMM_WORLD.rank}.json").write_text(json.dumps(changes))


if __name__ == "__main__":
    main()

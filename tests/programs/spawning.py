"""A program that starts its own workers in many ways. It prints the same under python and on 2 ranks of hpcdl run."""

import atexit
import logging
import os
import random
import signal
import socket
import sys
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch.multiprocessing import spawn

NAMES = []
BEST, LOSSES = 0, []
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background job ignores it


def add_up(rank, url, results=None):
    """Leaves its group open, as many programs do."""
    dist.init_process_group("gloo", init_method=url, rank=rank, world_size=2)
    total = torch.ones(1)
    dist.all_reduce(total)
    dist.barrier()
    if results is not None:
        results.put((total.item(), dist.group.WORLD.name()))


def share(rank, order, queue, scores, found, counter, barrier, pipes):
    barrier.wait()
    queue.put(order[rank::2])
    scores[rank] = rank + 1
    found[rank] = os.environ["CHOSEN"], os.getcwd()
    with counter.get_lock():
        counter.value += 1
    pipes[rank].send(rank)
    order.clear()
    os.environ["CHOSEN"] = "changed"
    random.seed(0)


def fail(rank, url, how, who):
    if how != "early":
        dist.init_process_group("gloo", init_method=url, rank=rank, world_size=2)
        dist.barrier()
    if how == "backward":
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    if rank == who:
        if how in ("exit", "_exit"):
            (sys.exit if how == "exit" else os._exit)(3)
        raise ValueError("enough")
    if how == "early":
        dist.init_process_group("gloo", init_method=url, rank=rank, world_size=2)
    if how == "collective":
        with suppress(RuntimeError):  # gloo notices the exit, perhaps before the parent does
            dist.all_reduce(torch.ones(1))
    if how == "backward":
        with suppress(RuntimeError):
            model(torch.ones(1)).backward()
    time.sleep(1e6)


def helper(index, flags, rank):
    flags[2 * rank + index] = 1


def nest(rank, flags):
    mp.start_processes(helper, (flags, rank), 2, start_method="fork")
    assert sum(torch.utils.data.DataLoader(range(4), num_workers=1)).item() == 6


def echo(rank, questions, answers):
    answers.put(questions.get() + 1)


def trial(rank, score, results):
    global BEST
    BEST = max(BEST, score)
    LOSSES.append(score)
    logging.basicConfig(filename=f"log-{score}-{rank}", format="%(message)s", level=logging.INFO)
    logging.getLogger("training").addHandler(logging.FileHandler(f"named-{score}-{rank}"))
    logging.getLogger("training").info(score)
    results.put((BEST, len(LOSSES), random.random(), np.random.rand(), torch.rand(1, dtype=torch.float64).item()))
    threading.Timer(0.2, Path(f"saved-{score}-{rank}").touch).start()


def uneven(rank, url):
    dist.init_process_group("gloo", init_method=url, rank=rank, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    for _ in range(3 + rank):
        model(torch.ones(1)).backward()


def interrupted(rank, parent, barrier, results):
    try:
        barrier.wait()
        for pid in {parent} - {os.getpid()} if rank == 0 else ():
            os.kill(pid, signal.SIGINT)
        signal.raise_signal(signal.SIGINT)
    except KeyboardInterrupt:
        if rank == 1:
            raise
        time.sleep(0.5)
        results.put("saved")


def sweep(context, urls, results):
    """Each call has new workers, and one that ends takes nobody's work with it and leaves nobody waiting."""
    logging.basicConfig(filename="parent", format="%(message)s")
    for score in (9, 5):
        mp.spawn(trial, (score, results), 2)
        print("trial", len([*Path().glob("saved-*")]))
    logging.warning("done")
    best, losses, *drawn = zip(*(results.get() for _ in range(4)), strict=True)
    print(best, losses, [len({*numbers}) for numbers in drawn])
    print([Path(name).read_text().split() for name in ("log-9-0", "log-5-0", "log-5-1", "named-9-0", "parent")])
    try:
        mp.spawn(uneven, (next(urls),), 2)
    except mp.ProcessRaisedException as error:
        print("uneven", error.error_index)
    barrier = context.Barrier(2)
    try:
        mp.spawn(interrupted, (os.getpid(), barrier, results), 2)
    except KeyboardInterrupt:
        print("interrupted", results.get())


def main(folder):
    context = mp.get_context("spawn")
    urls = (f"file://{folder}/store{number}" for number in range(100))
    results = context.SimpleQueue()

    def sums():
        totals, names = zip(results.get(), results.get(), strict=True)
        NAMES.append(names[0])
        return totals, results.empty()

    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        port = held.getsockname()[1]
        spawn(add_up, (f"tcp://127.0.0.1:{port}", results), 2)
        print("free port", sums(), dist.is_initialized())
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
        sys.modules["torch.multiprocessing.spawn"].spawn(add_up, ("env://", results), nprocs=2)
        print("variables", sums())
    for method in ("spawn", "forkserver", "fork"):
        mp.start_processes(add_up, (next(urls), results), 2, start_method=method)
        print(method, sums())

    with context.Manager() as manager:
        order, queue, scores = random.sample(range(1000), 1000), context.Queue(), torch.zeros(2).share_memory_()
        found, counter, pipes = manager.dict(), context.Value("i"), [context.Pipe() for _ in range(2)]
        os.environ["CHOSEN"], state = folder, random.getstate()
        os.chdir(folder)
        mp.spawn(share, (order, queue, scores, found, counter, context.Barrier(2), [end for _, end in pipes]), 2)
        print("results", len({*queue.get_nowait(), *queue.get_nowait()}), scores.tolist(), counter.value)
        print([end.recv() for end, _ in pipes], found.values() == [(folder, os.getcwd())] * 2)
        print("parent untouched", len(order), os.environ["CHOSEN"] == folder, random.getstate() == state)

    for how, who in (("early", 1), ("backward", 1), ("collective", 0), ("exit", 0), ("_exit", 1)):
        try:
            mp.spawn(fail, (next(urls), how, who), 2)
        except mp.ProcessRaisedException as error:
            print(how, error.error_index, str(error).splitlines()[-1])
        except mp.ProcessExitedException as error:
            print(how, error.error_index, error.exit_code)

    sweep(context, urls, results)

    questions, answers = context.Queue(), context.Queue()
    running = mp.spawn(echo, (questions, answers), 2, join=False)
    print("join=False", running.join(0.1), len({*running.pids()}), [each.is_alive() for each in running.processes])
    questions.put(1), questions.put(2)
    print(sorted([answers.get(), answers.get()]))
    while not running.join():
        pass

    flags = torch.zeros(4).share_memory_()
    mp.spawn(nest, (flags,), 2)
    print("nested", flags.tolist())
    mp.start_processes(helper, (flags.zero_(), 0), 3, start_method="fork")
    print("three", flags.tolist())
    try:
        with open(__file__) as file:
            mp.spawn(print, (1, file), 2)
    except TypeError as error:
        NAMES.append(str(error))
    mp.spawn(add_up, (next(urls), results), 2)
    print("after failures", sums())


if __name__ == "__main__":
    notes = Path("notes").absolute()
    atexit.register(print, "atexit")
    try:
        with tempfile.TemporaryDirectory() as temporary:
            main(temporary)
    finally:
        print("finally")
    from mpi4py import MPI

    MPI.Finalize()  # which waits for all ranks
    notes.write_text("\n".join(NAMES))

"""Signal a training loop, or end a program in an exit handler: python interrupted.py CASE...

A case is WRAPPER:exit_handler, or WRAPPER:SIGNAL:PLACE:SEED. Rank 0 gets the signal in the step that the seed chooses:

- "waiting": while backward waits for rank 1, which comes only after the signal was sent;
- "anywhere": at a call of a Python function that the seed chooses, in forward, backward or the optimiser.

It then saves and leaves. Each case runs in two forks that end as programs do, as under torchrun. The wrappers are
"gloo" and "backend", which are torch's over those, and hpcdl's "own". A line of JSON has each rank's status and notes.
"""

import atexit
import gc
import json
import os
import random
import signal
import sys
import tempfile
import threading
import time
from datetime import timedelta
from itertools import count
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist

import hpcdl.torch
import hpcdl.torch.backend.world  # once for all forks

NEVER = timedelta(days=1)  # the test's own limit ends a hang


def wait_for(file):
    while not file.exists():
        time.sleep(0.01)


def signal_in_the_wait(number, folder):
    """Signal this process once its backward pass has had all gradients for a while, and then let rank 1 come."""
    wait_for(folder / "computed")
    time.sleep(0.3)
    os.kill(os.getpid(), number)
    time.sleep(0.1)
    (folder / "signalled").touch()


def train(folder, rank, wrapper, name, place, seed):
    dice, number = random.Random(seed), getattr(signal, name)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(5))
    layers = torch.nn.Sequential(torch.nn.Linear(8, 400), torch.nn.BatchNorm1d(400), torch.nn.Linear(400, 400))
    kind = hpcdl.torch.DistributedDataParallel if wrapper == "own" else torch.nn.parallel.DistributedDataParallel
    model = kind(layers, bucket_cap_mb=0.1)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    signalled_step = dice.randint(3, 5)
    calls = []

    def at_call(frame, event, _):
        # The list grows in the step before, and is cut at a seeded length. DDP wraps errors in `_extract_tensors`.
        if event == "call" and not is_in(frame, "_extract_tensors"):
            if step < signalled_step:
                calls.append(None)
            elif calls:
                calls.pop()
            else:
                sys.setprofile(None)
                signal.raise_signal(number)

    sys.unraisablehook = lambda _: sys.setprofile(at_call)  # Python drops an exception in a finaliser: signal again
    for step in count():
        if (rank, place) == (0, "anywhere") and step == signalled_step - 1:
            sys.setprofile(at_call)
        if step == signalled_step:
            del calls[dice.randint(0, len(calls)) :]
        loss = model(torch.randn(4, 8)).square().mean()
        if (place, step) == ("waiting", signalled_step) and rank == 0:
            layers[0].weight.register_hook(lambda _: (folder / "computed").touch())
            threading.Thread(target=signal_in_the_wait, args=(number, folder)).start()
        elif (place, step) == ("waiting", signalled_step):
            wait_for(folder / "signalled")
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def is_in(frame, name):
    return frame is not None and (frame.f_code.co_name == name or is_in(frame.f_back, name))


def work(folder, case, rank):
    def note(text):
        with open(folder / str(rank), "a") as notes:
            print(text, file=notes)

    def clean_up():
        dist.all_reduce(total := torch.ones(1))
        dist.barrier()
        dist.destroy_process_group()
        note(f"sum {total.item()}")

    wrapper, *how = case.split(":")
    (folder / str(rank)).touch()
    if how == ["exit_handler"]:
        atexit.register(clean_up)
    dist.init_process_group("gloo" if wrapper == "gloo" else "hpcdl", f"file://{folder}/store", NEVER, 2, rank)
    if how == ["exit_handler"]:
        atexit.register(lambda: rank or (folder / "ending").touch())
        if rank == 1:
            wait_for(folder / "ending")
            time.sleep(3)  # the watchdogs would have noticed that rank 0 has ended
        return
    try:
        train(folder, rank, wrapper, *how)
    except (KeyboardInterrupt, SystemExit) as interrupt:
        note(f"saved after {type(interrupt).__name__}")
        if isinstance(interrupt, SystemExit):
            raise
    except RuntimeError:
        note("saved after RuntimeError")


gc.freeze()  # else each fork copies all memory when it exits
for case in sys.argv[1:]:
    folder, pids = Path(tempfile.mkdtemp(dir=os.getcwd())), []
    for rank in range(2):
        if not (pid := os.fork()):
            sys.exit(work(folder, case, rank))
        pids.append(pid)
    statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    notes = [(folder / str(rank)).read_text().splitlines() for rank in range(2)]
    print(json.dumps([[status, *lines] for status, lines in zip(statuses, notes, strict=True)]), flush=True)

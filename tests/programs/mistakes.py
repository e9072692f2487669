"""The mistakes that people make, each as one edit of a sound program, and what the terminal must then show.

A row stays for good: a mistake that a release has reported must still be reported.
"""

from textwrap import dedent
from typing import NamedTuple


class Program(NamedTuple):
    """A sound program for 2 ranks. On standard error it prints only `prints`."""

    source: str
    command: str = "mpiexec -n 2 python program.py"
    prints: str = ""


class Mistake(NamedTuple):
    """The program with `wrong` in place of `right`. It prints `says`, where "..." is anything.

    A warning comes exactly `times` times in the job.
    """

    program: str
    right: str
    wrong: str
    says: str
    status: int = 1
    times: int | None = None

    @property
    def source(self):
        sound = dedent(PROGRAMS[self.program].source)
        assert sound.count(self.right) == 1
        return sound.replace(self.right, self.wrong)


REPLACED = "hpcdl: collectives of torch.distributed run over hpcdl, in place of gloo"
TORCHRUN = "python -m torch.distributed.run --standalone --nproc-per-node 2 program.py"
PROGRAMS = {
    "arrays": Program("""
        import sys, numpy as np, hpcdl
        rank, x = hpcdl.rank(), np.ones(6)
        hpcdl.allreduce(x, op="mean", algorithm="ring")
        with hpcdl.plan_allreduce(x) as plan:
            plan()
        print("saving")
        hpcdl.broadcast(x, root=0)
    """),
    "wrapper": Program("""
        import contextlib, torch, hpcdl.torch
        rank = hpcdl.rank()
        layer = torch.nn.Linear(3, 2)
        layer.register_buffer("scale", torch.ones(()))
        model = hpcdl.torch.DistributedDataParallel(layer)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for step in range(6):
            optimizer.zero_grad()
            layer.scale.fill_(step * (rank == 0))
            output = model(torch.randn(4, 3))
            has_targets = step != 2 + rank
            loss = output.square().mean() if has_targets else output.sum() * 0
            loss.backward()
            optimizer.step()
        with model.join():
            for step in range(2 + rank):
                model(torch.randn(4, 3)).sum().backward()
    """),
    "optimizer": Program("""
        import torch, hpcdl.torch
        torch.manual_seed(0)
        model = torch.nn.Linear(3, 2)
        torch.manual_seed(hpcdl.rank())
        parameters = list(model.parameters())
        optimizer = hpcdl.torch.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1))
        for step in range(6):
            model.zero_grad()
            scores = model(torch.randn(4, 3)).exp()
            total = hpcdl.allreduce(scores.detach().clone())
            (scores / total).sum().backward()
            optimizer.synchronize()
            for parameter in parameters:
                parameter.data -= 0.1 * parameter.grad
        for step in range(6):
            loss = model(torch.randn(4, 3)).square().mean()
            model.weight.grad, model.bias.grad = torch.autograd.grad(loss, parameters)
            optimizer.step()
    """),
    "fit": Program("""
        import pathlib, torch, hpcdl
        from hpcdl.train import Recipe, Task, TrainConfig, fit
        torch.manual_seed(0)
        x = torch.rand(32, 4)
        class Rows(torch.utils.data.Dataset):
            def __len__(self): return len(x)
            def __getitem__(self, index): return x[index], x[index, :1].round()
        def loss(model, batch):
            guess, y = model(batch[0]).sigmoid(), batch[1]
            return (guess - y).square().mean()
        def train(epochs):
            config = TrainConfig(recipe=Recipe(epochs=epochs), batch_size=8, checkpoint="saved", resume=True)
            fit(Task("rows", lambda: torch.nn.Linear(4, 1), Rows(), loss=loss), config)
        train(2)  # each of the two calls gives its own warnings
        train(3)
    """),
    "task": Program(
        """
        import torch, hpcdl
        import ase.parallel
        def model(): return torch.nn.Linear(4, 2)
        def data():
            x = torch.rand(32, 4)
            return (x, x[:, 0].round().long()), None
        def loss(model, batch):
            assert ase.parallel.world.size == 1
            return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])
        """,
        "mpiexec -n 2 python -m hpcdl train program.py --epochs 1",
    ),
    "torchrun": Program(
        """
        import torch, torch.distributed as dist
        dist.init_process_group("gloo")
        import ase.parallel
        assert ase.parallel.world.size == 1
        dist.all_reduce(torch.ones(3))
        dist.destroy_process_group()
        """,
        f"HPCDL_REPLACE_GLOO=1 {TORCHRUN}",
        f"{REPLACED} (HPCDL_REPLACE_GLOO)\n",
    ),
    "ase_first": Program(
        """
        import ase.parallel, torch.distributed as dist
        dist.init_process_group("hpcdl")
        assert ase.parallel.world.size == 1
        dist.destroy_process_group()
        """,
        TORCHRUN,
    ),
    "backend": Program("""
        import ase.parallel
        import torch, torch.distributed as dist
        dist.init_process_group("hpcdl")
        dist.all_reduce(torch.ones(ase.parallel.world.size))
        assert ase.parallel.world.comm.size == 1
        dist.destroy_process_group()
    """),
    "run": Program(
        """
        import ase.parallel
        import sys, torch, torch.distributed as dist
        dist.init_process_group("gloo")
        rank = dist.get_rank()
        dist.barrier()
        assert ase.parallel.world.size == 1
        dist.all_reduce(torch.ones(1))
        """,
        "mpiexec -n 2 python -m hpcdl.run program.py",
        f"{REPLACED}\n",
    ),
    "ase_beside_hpcdl": Program("""
        import hpcdl
        assert hpcdl.size() == 2
        import ase.parallel
        assert ase.parallel.world.size == 1
    """),
    "mpi4py_in_a_function": Program("""
        import hpcdl
        def main():
            from mpi4py import MPI
            import ase.parallel
            assert ase.parallel.world.size == MPI.COMM_WORLD.size == 2
        main()
    """),
    "mpi4py_after_ase": Program(
        """
        import ase.parallel
        from mpi4py import MPI
        assert ase.parallel.world.size == 2
        """,
        "mpiexec -n 2 python -m hpcdl.run program.py",
    ),
    "run_mpi4py": Program(
        """
        import sys
        from mpi4py import MPI
        import ase.parallel
        assert ase.parallel.world.size == 2
        world = MPI.COMM_WORLD
        world.Barrier()
        """,
        "mpiexec -n 2 python -m hpcdl.run program.py",
    ),
}

DIFFERENT_CALLS = "MismatchError: the ranks do not call the same collective"
DRIFTED = "MismatchError: the ranks do not have the same parameters"
ENDED = "has ended its program"
EXITED = "rank 1 of 2 exited with status 3, and ends the job"
UNREDUCED = "updated without a reduction"
ASSIGN = "model.module.weight.grad, model.module.bias.grad = torch.autograd.grad(loss, list(model.parameters()))"
DICE = "1 - (2 * (guess * y).sum() + 1) / (guess.sum() + y.sum() + 1)"
DAMAGE = 'max(pathlib.Path("saved").glob("checkpoint-*/model.pt")).write_text("cut"); hpcdl.barrier()'

MISTAKES = {
    "different lengths": Mistake("arrays", "ones(6)", "ones(6 + hpcdl.rank())", DIFFERENT_CALLS),
    "different roots": Mistake("arrays", "root=0", "root=rank", DIFFERENT_CALLS),
    "a plan against a call": Mistake(
        "arrays", " plan()", " plan() if rank else hpcdl.barrier()", "wait for each other"
    ),
    "a list for an array": Mistake("arrays", "np.ones(6)", "[1.0] * 6", "a list is not an array"),
    "a mean of integers": Mistake("arrays", "ones(6)", "ones(6, int)", "would have to be rounded"),
    "a call on rank 0 only": Mistake("arrays", "hpcdl.broadcast", "if rank == 0: hpcdl.broadcast", ENDED),
    "an error on one rank": Mistake("arrays", 'print("saving")', "1 / rank", "rank 0 of 2...ZeroDivisionError"),
    "different models": Mistake("wrapper", "Linear(3, 2)", "Linear(3, 2 + rank)", "'weight' differs between ranks"),
    "different learning rates": Mistake("wrapper", "lr=0.1", "lr=0.1 + rank", DRIFTED),
    "unequal numbers of batches": Mistake("wrapper", "model.join()", "contextlib.nullcontext()", ENDED),
    "backward with a graph": Mistake(
        "wrapper", "loss.backward()", "loss.backward(create_graph=True)", "cannot be kept"
    ),
    "assigned gradients": Mistake("wrapper", "loss.backward()", ASSIGN, UNREDUCED),
    "a constant loss": Mistake("wrapper", "output.sum() * 0", "torch.tensor(0.0, requires_grad=True)", UNREDUCED),
    "an unseeded model": Mistake("optimizer", "torch.manual_seed(0)", "", DRIFTED),
    "a sum into a saved tensor": Mistake("optimizer", ".detach().clone()", ".detach()", "inplace operation"),
    "a Dice loss": Mistake("fit", "(guess - y).square().mean()", DICE, "--allow loss"),
    "unseeded data": Mistake("fit", "seed(0)", "seed(hpcdl.rank())", "has other training samples"),
    "a resume with other data": Mistake("fit", "train(3)", "x += 1; train(3)", "the data has changed"),
    "a damaged checkpoint": Mistake("fit", "train(3)", f"{DAMAGE}; train(3)", "is loaded instead", status=0, times=1),
    "a module for a loss": Mistake(
        "task", "def loss(", "loss = torch.nn.CrossEntropyLoss()\ndef unused(", "calls loss(model, batch)", status=2
    ),
    "other tensors on each rank": Mistake(
        "task", "rand(32, 4)", "rand(32, 4) + hpcdl.rank()", "must have the same data", status=2
    ),
    "MPI before the process group": Mistake(
        "torchrun", "import torch, ", "import mpi4py.MPI, torch, ", "stays with gloo", status=0, times=1
    ),
    "different tensors": Mistake("backend", "ase.parallel.world.size", "1 + dist.get_rank()", DIFFERENT_CALLS),
    "an old torch": Mistake(
        "backend", "dist.init", 'torch.__version__ = "2.8.0"; dist.init', "cannot start: hpcdl.torch needs torch 2.9"
    ),
    "an error under hpcdl run": Mistake(
        "run", "dist.barrier()", "1 / rank", 'rank 0 of 2...program.py", line 6...ZeroDivisionError'
    ),
    "an early exit": Mistake("run", "dist.barrier()", "dist.barrier(); rank or sys.exit()", f"rank 0...{ENDED}"),
    "an exit beside mpi4py's call": Mistake(
        "run_mpi4py", "world.Barrier()", "sys.exit(3) if world.rank else world.Barrier()", EXITED, status=3
    ),
}

"""DistributedDataParallel's options, communication hooks, copies and state dicts."""

import copy
import dataclasses
import pickle
import warnings
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import SMALL, WIDTH, Branches, data, flat, follow, loss_of, network, same  # noqa: E402

from hpcdl.torch import DistributedDataParallel, GradScaler, load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.torch.ddp.hooks import GradBucket, allreduce_hook  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(params=[False, True], ids=["at the end", "overlap"])
def overlap(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


def test_parameters_that_no_rank_uses_are_told_once_by_rank_0(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(Branches(), comm, find_unused_parameters=True)
    for step in range(2):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            ddp(data(0, comm.rank), sometimes=True).sum().backward()
        told = [str(each.message) for each in caught]
        assert told == (
            ["no rank used these parameters in this step: never.weight, never.bias"] if comm.rank == step == 0 else []
        )


def test_what_is_ignored_stays_each_ranks_own(comm: MPI.Intracomm) -> None:
    model = Branches()
    model._ddp_params_and_buffers_to_ignore = ["never.weight"]
    nn.init.constant_(model.sometimes.weight, comm.rank)
    nn.init.constant_(model.never.weight, comm.rank)
    ddp = DistributedDataParallel(model, comm, ignore=["sometimes.weight", "sometimes.bias"])
    ddp(torch.full((1, WIDTH), float(comm.rank), dtype=torch.float64), sometimes=True).sum().backward()
    assert (model.sometimes.weight == comm.rank).all() and (model.never.weight == comm.rank).all()
    assert (model.sometimes.weight.grad == comm.rank).all()
    assert (model.always.weight.grad == (comm.size - 1) / 2).all()


@pytest.mark.thorough
def test_outputs_of_any_form(comm: MPI.Intracomm, overlap: bool) -> None:
    @dataclasses.dataclass
    class Output:
        y: Tensor
        note: str

    class Odd(nn.Module):
        def __init__(self, form: str) -> None:
            super().__init__()
            self.inner, self.form = network(), form

        def forward(self, x: Tensor) -> Any:
            y = self.inner(x)
            return {"dict": {"a": [y]}, "tuple": (y, None), "dataclass": Output(y, "?"), "unknown": lambda: y}[
                self.form
            ]

    get = {
        "dict": lambda out: out["a"][0],
        "tuple": lambda out: out[0],
        "dataclass": lambda out: out.y,
        "unknown": lambda out: out(),
    }
    for form, take in get.items():
        ddp = DistributedDataParallel(Odd(form), comm, overlap=overlap, **SMALL)
        follow(comm, ddp, Odd(form), loss=lambda model, x, take=take: take(model(x)).square().mean(), steps=2)


def test_a_hook_gets_the_buckets_in_order_and_its_result_counts(comm: MPI.Intracomm) -> None:
    seen: list[int] = []

    def hook(state: str, bucket: GradBucket) -> Any:
        assert state == "state"
        assert bucket.is_last() == (bucket.index() == len(ddp.reducer.buckets) - 1)
        assert [each.shape for each in bucket.gradients()] == [each.shape for each in bucket.parameters()]
        seen.append(bucket.index())
        future: torch.futures.Future[Any] = torch.futures.Future()
        mean = allreduce_hook(comm, bucket).clone()
        bucket.set_buffer(torch.zeros_like(mean))
        future.set_result([mean] if bucket.index() % 2 else mean)
        return future

    ddp = DistributedDataParallel(network(), comm, **SMALL)
    ddp.register_comm_hook("state", hook)
    follow(comm, ddp, network())
    assert seen == list(range(len(ddp.reducer.buckets))) * 4
    with pytest.raises(RuntimeError, match="hook"):
        ddp.register_comm_hook(None, hook)


def test_a_rank_whose_hook_fails_after_its_exchange_still_joins_the_later_buckets(comm):
    """The other ranks then finish their step, and the program can tell them of the error."""
    seen = []

    def reduce(bucket):
        seen.append(bucket.index)
        if bucket.index == 0:
            raise ValueError("not finite")

    ddp = DistributedDataParallel(network(), comm, overlap=True, **SMALL)
    ddp.reducer.hook = reduce
    with pytest.raises(ValueError, match="not finite"):
        loss_of(ddp, data(0, comm.rank)).backward()
    assert seen == [*range(len(ddp.reducer.buckets))] != [0]


def test_copies_and_pickles_train_on(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm, **SMALL)
    loss_of(ddp, data(0, comm.rank)).backward()
    ddp.eval()
    copied = copy.deepcopy(ddp)
    assert not copied.training and copied.module is not ddp.module
    follow(comm, copied, network())
    if comm.size == MPI.COMM_WORLD.size:
        again = pickle.loads(pickle.dumps(ddp))
        assert not again.training
        follow(comm, again, network())


@pytest.mark.parametrize("same_result", [False, True])
@pytest.mark.thorough(but="False")
def test_unused_parameters_are_those_that_no_rank_used_in_this_step(comm: MPI.Intracomm, same_result: bool) -> None:
    ddp = DistributedDataParallel(Branches(), comm, same_result=same_result, static_graph=True)
    for used in (True, False, True):
        ddp.zero_grad(set_to_none=False)
        ddp(data(0, 0), sometimes=used and comm.rank == 1).sum().backward()
        assert ddp.unused_parameters == ["sometimes.weight", "sometimes.bias"] * (not used) + [
            "never.weight",
            "never.bias",
        ]


def test_buffers_may_stay_each_ranks_own_and_the_first_bucket_be_small(comm: MPI.Intracomm) -> None:
    model = nn.Sequential(nn.Linear(WIDTH, 3), nn.BatchNorm1d(3)).double()
    options = {"device_ids": ["cpu"], "output_device": "cpu", "gradient_as_bucket_view": False, "process_group": None}
    ddp = DistributedDataParallel(model, comm, broadcast_buffers=False, first_bucket_mb=1e-4, **options)
    ddp(data(0, comm.rank)).square().mean().backward()
    assert not same(comm, model[1].running_mean) and same(comm, model[0].weight.grad)
    assert [len(bucket.slots) for bucket in ddp.reducer.buckets] == [1, 3]


def test_what_is_wrong_on_one_rank_is_refused_by_all(comm: MPI.Intracomm) -> None:
    for options, error, words in [
        ({"process_group": 1}, ValueError, "pass an mpi4py communicator as comm"),
        ({"buckets": 3}, TypeError, "no argument buckets"),
        ({"overlap": "maybe"}, ValueError, "overlap must be"),
        ({"first_bucket_mb": -1}, ValueError, "first_bucket_mb must be"),
        ({"device_ids": [0]}, ValueError, "own device, cpu, got cuda:0"),
        ({"ignore": ["0"]}, ValueError, "got the module '0'"),
        ({"scaler": torch.amp.GradScaler("cpu")}, TypeError, "scaler must be an hpcdl.torch.GradScaler"),
        ({"scaler": GradScaler(comm)}, MismatchError, "the same scaler"),
        ({"broadcast_buffers": False}, MismatchError, "the same broadcast_buffers"),
        ({"same_result": True, "ignore": ["0.bias"]}, ValueError, "same_result cannot be combined with ignore"),
    ]:
        with pytest.raises(error, match=words):
            DistributedDataParallel(network(), comm, **(options if comm.rank else {}))
    exact = DistributedDataParallel(network(), comm, same_result=True)
    with pytest.raises(ValueError, match="same_result cannot be combined with join"):
        exact.join()
    with pytest.raises(ValueError, match="same_result cannot be combined with register_comm_hook"):
        exact.register_comm_hook(comm, allreduce_hook)


def test_a_new_size_of_buckets_leaves_exact_sums_as_they_are(comm: MPI.Intracomm) -> None:
    module = nn.Sequential(nn.Linear(1, 1, bias=False), nn.Linear(1, 1, bias=False))
    nn.init.constant_(module[0].weight, 2.0)
    nn.init.constant_(module[1].weight, 8.0)
    model = DistributedDataParallel(module, comm, same_result=True)
    model.reducer.resize(1)
    model(torch.full((1, 1), comm.rank + 1.0)).sum().backward()
    assert [layer.weight.grad.item() for layer in module] == [12, 3]


@pytest.mark.thorough
def test_a_compiled_wrapper_follows_one_process(comm: MPI.Intracomm) -> None:
    follow(comm, torch.compile(DistributedDataParallel(network(), comm), backend="eager"), network())


@pytest.mark.exhaustive
def test_a_compiled_wrapper_is_not_compiled_again_in_later_steps(comm: MPI.Intracomm) -> None:
    torch.compiler.reset()
    module = nn.Linear(1, 1)
    model = torch.compile(DistributedDataParallel(module, comm), backend="eager")
    for step in range(12):
        module.zero_grad()
        with torch.compiler.set_stance("fail_on_recompile" if step >= 3 else "default"):
            loss = model(torch.full((1, 1), comm.rank + 1.0)).sum()
        loss.backward()
        assert module.weight.grad == 1.5


class Versioned(nn.Module):
    """It has a child named as the wrapper's, and notes the version that it is loaded from."""

    _version = 7

    def __init__(self) -> None:
        super().__init__()
        self.module = nn.BatchNorm1d(2)
        nn.init.normal_(self.module.weight)

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *rest: Any) -> None:
        self.loaded = metadata.get("version")
        super()._load_from_state_dict(state, prefix, metadata, *rest)


NESTINGS = {
    "alone": lambda wrap: wrap(Versioned()),
    "two": lambda wrap: nn.ModuleDict({"a": wrap(Versioned()), "ab": nn.Linear(1, 1), "module": wrap(Versioned())}),
    "deep": lambda wrap: nn.Sequential(wrap(nn.Sequential(nn.Linear(1, 1), wrap(Versioned())))),
}


@pytest.mark.parametrize("build", NESTINGS.values(), ids=NESTINGS)
@pytest.mark.thorough(but="alone")
def test_a_state_dict_has_plain_keys_and_loads_with_or_without_prefix(comm: MPI.Intracomm, build: Any) -> None:
    def wrap(module: nn.Module) -> nn.Module:
        return DistributedDataParallel(module, comm)

    ours, plain, prefixed = build(wrap), build(lambda m: m), build(lambda m: nn.ModuleDict({"module": m}))
    assert list(ours.state_dict()) == list(plain.state_dict())
    for source, target in ((build(wrap), ours), (prefixed, ours), (plain, ours), (build(wrap), plain)):
        target.load_state_dict(source.state_dict(), strict=True)
        assert torch.equal(flat(target), flat(source))
        if plain not in (source, target) or build is NESTINGS["alone"]:
            assert {each.loaded for each in target.modules() if isinstance(each, Versioned)} == {7}
    state = plain.state_dict()
    key = next(key for key in state if key.endswith("running_var"))
    state[f"{key}_"] = state.pop(key)
    assert tuple(ours.load_state_dict(state, strict=False)) == ([key], [f"{key}_"])
    with pytest.raises(RuntimeError, match=f'Missing key.*"{key}"'):
        ours.load_state_dict(state)


def test_a_module_that_contains_wrappers_resumes_from_its_checkpoint(comm: MPI.Intracomm, folder: Any) -> None:
    saved, loaded = (
        nn.ModuleDict(
            {name: DistributedDataParallel(network(seed + len(name)), comm) for name in ("generator", "critic")}
        )
        for seed in (0, 1)
    )
    save_checkpoint(folder, model=saved, comm=comm)
    load_checkpoint(folder, model=loaded, comm=comm)
    assert torch.equal(flat(loaded), flat(saved))

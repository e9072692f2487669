"""The lossless code of `stream` between pretended nodes: fewer bytes on the wire, and the same bits."""

import json
import random
from contextlib import contextmanager
from functools import partial
from itertools import count

import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import kernel, settings
from hpcdl.cli.bench.measure import Competitor, measure
from hpcdl.cli.trace import summarise
from hpcdl.cli.trace_file import trace_of
from hpcdl.comm import coding
from hpcdl.comm.channel import channel
from hpcdl.diagnostics.record import traffic
from hpcdl.diagnostics.trace import Tracer
from hpcdl.kernel import coding_twin
from hpcdl.tuning import coding as switch

pytestmark = [pytest.mark.ranks(2, 4), pytest.mark.thorough(only="np4")]

N = 200_003


@contextmanager
def coded(comm, setting, nodes=""):
    """Yield ranks on nodes of their own, with this value of HPCDL_CODING."""
    with pytest.MonkeyPatch.context() as patch, on_nodes(comm, nodes or "+".join("1" * comm.size)) as on:
        patch.setattr(settings, "CODING", setting)
        channel(on)
        yield on


def autocast(seed, n=N):
    """Float32 whose low 16 bits are zero."""
    return (np.random.default_rng(seed).normal(size=n).astype("f4").view("u4") & 0xFFFF0000).view("f4")


def saved_by(call):
    """Return the fraction of a call's bytes that this rank did not have to send."""
    saved, sent = traffic.saved_bytes, hpcdl.sent_bytes()
    call()
    return (traffic.saved_bytes - saved) / (hpcdl.sent_bytes() - sent)


def drawn(dice, dtype, n):
    """Runs of gradients, of zeros, and of any bit patterns."""
    generator = np.random.default_rng(dice.getrandbits(32))
    x = autocast(dice.getrandbits(32), n).astype(dtype)
    for _ in range(dice.randrange(4)):
        part = x[(lo := dice.randrange(n)) : lo + dice.randrange(n // 2)]
        part[:] = dice.choice([0.0, -0.0, np.inf, np.frombuffer(generator.bytes(part.nbytes), dtype)])
    return x


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.thorough(only="0")
@pytest.mark.exhaustive(but="np2")
def test_the_bits_do_not_depend_on_which_ranks_code(comm, monkeypatch, seed):
    dice, mine = random.Random(seed), random.Random(f"{seed} {comm.rank}")
    nodes = dice.choice(["", "", "+".join(["2", *"1" * (comm.size - 2)]) if comm.size > 2 else ""])
    if mine.random() < 0.3:
        monkeypatch.setattr(coding, "pack", coding_twin.pack)
        monkeypatch.setattr(coding, "unpack", coding_twin.unpack)
    with coded(comm, False, nodes) as raw, coded(comm, comm.rank == 0 or mine.random() < 0.6, nodes) as on:
        before = traffic.saved_bytes
        for dtype in ("float32", "float16"):
            x, op = drawn(mine, dtype, dice.randrange(40_000, N)), dice.choice(["sum", "mean", "max"])
            how = {"op": op, "algorithm": dice.choice(["stream", "by_node:stream"])}
            expected, original = hpcdl.allreduce(x.copy(), raw, **how).tobytes(), x.tobytes()
            works = [hpcdl.iallreduce(x, on, out=np.empty_like(x), **how) for _ in range(2)]
            assert [each.tobytes() for each in hpcdl.waitall(works)] == [expected] * 2 and x.tobytes() == original
            with hpcdl.plan_allreduce(y := x.copy(), on, **how) as plan:
                plan()
                y[:] = x  # other contents at the same address
                assert plan().tobytes() == expected
            shares = [hpcdl.reduce_scatter(x.copy(), each, **how).tobytes() for each in (raw, on)]
            assert shares[0] == shares[1]
        assert comm.allreduce(traffic.saved_bytes - before) > 0


@pytest.mark.parametrize("collective", [hpcdl.allreduce, hpcdl.reduce_scatter])
def test_auto_sends_a_fraction_of_the_bytes_of_autocast_gradients(comm, collective):
    with coded(comm, True) as on:
        assert saved_by(lambda: collective(autocast(comm.rank), on)) > 0.45


def test_bfloat16_is_coded_and_so_are_its_sums_in_float32(comm):
    torch = pytest.importorskip("torch")
    x = torch.from_numpy(autocast(comm.rank, 2 * N)).bfloat16()
    for nodes in {"", "2+2" if comm.size == 4 else ""}:
        with coded(comm, False, nodes) as raw, coded(comm, True, nodes) as on:
            assert saved_by(lambda on=on: hpcdl.allreduce(x.clone(), on)) > 0.15
            assert torch.equal(hpcdl.allreduce(x.clone(), on), hpcdl.allreduce(x.clone(), raw))


def test_other_types_other_algorithms_and_ranks_of_one_node_are_not_coded(comm):
    with coded(comm, True) as on, coded(comm, True, str(comm.size)) as one_node:
        assert saved_by(lambda: hpcdl.allreduce(np.ones(N), on)) == 0
        assert saved_by(lambda: hpcdl.allreduce(np.ones(N, "f4"), on, algorithm="ring")) == 0
        assert saved_by(lambda: hpcdl.allreduce(np.ones(N, "f4"), one_node, algorithm="stream")) == 0


def test_a_sum_is_coded_once_for_all_peers(comm, monkeypatch):
    packed = []
    monkeypatch.setattr(coding, "pack", lambda dtype, raw: packed.append(len(raw)) or kernel.pack(dtype, raw))
    with coded(comm, True) as on:
        hpcdl.allreduce(autocast(comm.rank), on)
    assert sum(packed) == pytest.approx(4 * N, rel=0.01)  # the others' terms, and this rank's sums


@pytest.mark.parametrize("is_slow", [False, True])
def test_by_default_the_speed_of_the_link_decides(comm, monkeypatch, is_slow):
    monkeypatch.setattr(switch, "FASTER", 0)
    monkeypatch.setattr(switch, "SLOW", 1e-9 if is_slow else 1e9)
    monkeypatch.setattr(coding.engine, "computing_ns", 0)
    monkeypatch.setattr(coding, "process_time_ns", count(step=10**9).__next__)  # the rank always has a core
    x, native = autocast(comm.rank, 1 << 21), comm.allreduce(kernel.NATIVE, MPI.LAND)
    with coded(comm, None) as on:
        hpcdl.allreduce(x.copy(), on)
        saved = saved_by(lambda: hpcdl.allreduce(x, on))
    assert saved > 0.45 if is_slow and native else saved == 0


def test_ranks_that_disagree_keep_their_arrays(comm):
    x = autocast(comm.rank)
    with coded(comm, True) as on:
        with pytest.raises(hpcdl.MismatchError):
            hpcdl.allreduce(x, on, op="max" if comm.rank else "sum")
        assert x.tobytes() == autocast(comm.rank).tobytes()
        assert np.array_equal(hpcdl.allreduce(x, on), sum(map(autocast, range(comm.size))))


def test_the_trace_says_how_many_bytes_were_saved(comm, monkeypatch, folder):
    monkeypatch.setattr("hpcdl.diagnostics.record.copy_to", lambda _: None)
    monkeypatch.setattr(traffic, "saved_bytes", 0)
    tracer, lines = Tracer(str(folder / "trace.json"), comm.rank + 1, "here"), []
    with coded(comm, True) as on:
        for _ in range(2):
            hpcdl.allreduce(autocast(comm.rank), on)
            tracer.send(lambda **sent: lines.extend(sent["lines"]), last=True)
    trace = trace_of([*map(json.loads, comm.allreduce(lines))])
    assert summarise(trace)["saved_bytes"] == comm.allreduce(traffic.saved_bytes) > 0


@pytest.mark.ranks(2)
@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("shard", [None, "optimizer"])
@pytest.mark.thorough(but="fp32")
@pytest.mark.exhaustive(but=["None", "bf16"])
def test_the_trainer_says_what_was_saved_and_trains_the_same_model(comm, shard, precision):
    torch = pytest.importorskip("torch")
    from hpcdl.train import Recipe, Task, TrainConfig, fit
    from hpcdl.train.config import SyncConfig

    def train(setting):
        models = []

        def model():
            torch.manual_seed(0)
            models.append(torch.nn.Linear(512, 1100))
            return models[-1]

        data = torch.from_numpy(autocast(0, 16 * 512)).view(16, 512)
        task = Task("wide", model, torch.utils.data.DataLoader(data, 4), loss=lambda m, x: m(x).square().mean())
        config = TrainConfig(
            recipe=Recipe(epochs=1), device="cpu", batch_size=8, precision=precision, mode=SyncConfig(shard=shard)
        )
        with coded(comm, setting) as on:
            lines = fit(task, config, on).lines
        return models[-1].weight.detach(), [line for line in lines if line.startswith("lossless coding saved")]

    (raw, unsaid), (weights, said) = train(False), train(True)
    assert torch.equal(raw, weights) and not unsaid and len(said) == 1


@pytest.mark.parametrize("setting", [None, True])
def test_bench_and_tune_time_raw_messages_unless_the_code_is_forced(comm, monkeypatch, setting):
    """Their small integers would shrink to a fraction, and the link would seem several times as fast as it is."""
    monkeypatch.setattr(switch.CodingSwitch, "wants_next", lambda *_, **__: True)
    monkeypatch.setattr(coding.Coder, "received", lambda *_: None)
    with coded(comm, setting) as on:
        channel(on).coder.is_on = True  # as on a slow link
        call = partial(hpcdl.allreduce, np.ones(N, "f4"), on, op="max", algorithm="stream")
        assert (saved_by(lambda: measure(on, {"stream": Competitor(call)}, 1, 1)) > 0) == bool(setting)
        assert saved_by(call) > 0.5

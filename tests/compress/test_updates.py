"""UpdateCompression's messages, without ranks."""

import math

import pytest
import torch

from hpcdl.compress import DGC, METHODS, Method, UpdateCompression, make

SHAPES = {"conv": (16, 3, 5, 5), "bias": (16,), "wide": (3, 20_000), "tiny": (1, 2), "scalar": (), "empty": (0, 4)}
OPTIONS = {"dgc": {"momentum": 0.0}, "signsgd": {"feedback": True}, "qsgd": {"bits": 2}, "powersgd": {"rank": 1}}
every_method = pytest.mark.parametrize("name", METHODS)


def compression(name, **options):
    method = name and make(name, **OPTIONS.get(name, {}))
    return UpdateCompression(method, **{"decay": 1.0} | options)


def updates(seed, dtype=torch.float32, scale=1.0):
    random = torch.Generator().manual_seed(seed)
    return {name: scale * torch.randn(shape, generator=random, dtype=dtype) for name, shape in SHAPES.items()}


def decoded(sender, message, dtype=torch.float32):
    totals = {name: torch.zeros(shape, dtype=dtype) for name, shape in SHAPES.items()}
    sender.another().add(message, totals)
    return totals


@every_method
@pytest.mark.parametrize(("dtype", "scale"), [(torch.float32, 1e-20), (torch.float32, 1e20), (torch.float64, 1.0)])
@pytest.mark.thorough(but="dtype0-1e-20-dgc")
def test_what_was_sent_and_what_is_kept_add_up_to_the_updates(name, dtype, scale):
    for wire_dtype in (None,) if name in ("fp16", "bf16") else (None, torch.float16):
        sender = compression(name, wire_dtype=wire_dtype)
        given = [updates(step, dtype, scale) for step in range(3)]
        sent = [decoded(sender, sender.encode(each), dtype) for each in given]
        for key in SHAPES:
            delivered = sum(each[key] for each in sent) + sender.residuals[key]
            wanted = sum(each[key] for each in given)
            torch.testing.assert_close(delivered, wanted, rtol=0, atol=100 * torch.finfo(dtype).eps * scale)


@every_method
@pytest.mark.thorough(but="dgc")
def test_every_message_delivers_a_part_of_the_residual(name):
    """A method that sent zeros, or whose error were larger than the update, would also lose nothing."""
    sender = compression(name)
    sender.encode(updates(0))
    norms = [float(sender.residuals["conv"].norm())]
    for _ in range(4):
        sender.encode({"conv": torch.zeros(SHAPES["conv"])})
        norms.append(float(sender.residuals["conv"].norm()))
    assert norms[0] < updates(0)["conv"].norm()
    assert norms == sorted(norms, reverse=True)
    assert norms[-1] < 0.995 * norms[0]


@pytest.mark.parametrize(
    ("name", "ratio"),
    [("topk", 75), ("randomk", 99), ("onebit", 28), ("qsgd", 15), ("terngrad", 15.9), ("signsgd", 30), ("fp16", 1.99)],
)
@pytest.mark.thorough(but="topk-75")
def test_a_message_is_as_small_as_the_method_promises(name, ratio):
    sender, matrix = compression(name), {"w": torch.randn(512, 512)}
    assert len(sender.encode(matrix)) == sender.nbytes(matrix) <= matrix["w"].nbytes / ratio


@pytest.mark.parametrize("density", [1e-9, 0.003, 0.1, 0.3, 0.6])
@pytest.mark.parametrize("n", [64, 1000, 4097])
@pytest.mark.thorough(but="64-1e-09")
def test_topk_sends_the_largest_elements_at_their_places(density, n):
    x = torch.randperm(n, generator=torch.Generator().manual_seed(n)).float().add(1)[None]
    sender, total = UpdateCompression(make("topk", density=density)), torch.zeros(1, n)
    sender.add(sender.encode({"w": x}), {"w": total})
    assert total.equal(torch.where(x > n - math.ceil(density * n - 1e-10), x, 0))


@every_method
@pytest.mark.thorough(but="dgc")
def test_zeros_stay_zeros(name):
    sender = compression(name)
    assert not any(each.any() for each in decoded(sender, sender.encode(updates(0, scale=0.0))).values())


@pytest.mark.parametrize("name", ["topk", "randomk", "dgc"])
@pytest.mark.thorough(but="topk")
def test_density_1_sends_the_update_itself(name):
    sender = UpdateCompression(make(name, density=1, **OPTIONS.get(name, {})))
    found = decoded(sender, sender.encode(updates(0)))
    assert all(found[key].equal(each) for key, each in updates(0).items())


@pytest.mark.parametrize("nesterov", [False, True])
@pytest.mark.thorough
def test_dgc_at_density_1_sends_the_steps_of_sgd_with_momentum(nesterov):
    weight = torch.zeros(4, 4, requires_grad=True)
    optimizer, total = torch.optim.SGD([weight], lr=1, momentum=0.5, nesterov=nesterov), torch.zeros(4, 4)
    sender = UpdateCompression(DGC(density=1, momentum=0.5, nesterov=nesterov))
    for step in range(4):
        weight.grad = torch.arange(16.0).view(4, 4) - 5 * step
        sender.add(sender.encode({"w": weight.grad}), {"w": total}, -1)
        optimizer.step()
    assert total.equal(weight)


@pytest.mark.parametrize("masking", [False, True])
@pytest.mark.thorough(but="False")
def test_dgc_masks_the_momentum_of_what_it_has_sent(masking):
    sender = UpdateCompression(DGC(density=1 / 64, momentum=0.5, warmup_epochs=0, masking=masking))
    x, total = torch.zeros(8, 8), torch.zeros(8, 8)
    x[2, 3] = 4
    for each in (x, 0 * x):
        sender.add(sender.encode({"w": each}), {"w": total})
    assert total.equal(x if masking else 1.5 * x)


def test_a_receiver_need_not_know_the_epoch_of_the_warm_up():
    sender, receiver, x = UpdateCompression("dgc"), UpdateCompression("dgc"), {"w": torch.randn(100, 100)}
    sender.begin_epoch(4)
    total = torch.zeros(100, 100)
    receiver.add(sender.encode(x), {"w": total})
    assert total.count_nonzero() == 10


def test_the_residual_decays():
    sender = UpdateCompression(make("topk", density=1 / 64), decay=0.5)
    x = torch.arange(64.0).view(8, 8)
    sender.encode({"w": x})
    sender.encode({"w": 0 * x})
    assert sender.residuals["w"].equal(torch.where(x < 62, x / 2, 0))


@every_method
@pytest.mark.thorough(but="dgc")
def test_a_resumed_sender_sends_the_same_bytes_also_after_an_update_that_is_not_finite(name, tmp_path):
    sender, resumed = UpdateCompression(name), UpdateCompression(name)
    sender.encode(updates(0))
    torch.save(sender.state_dict(), tmp_path / "state")
    resumed.load_state_dict(torch.load(tmp_path / "state"))
    spoilt = sender.encode(updates(1) | {"bias": torch.full((16,), math.inf)})
    assert len(spoilt) == sender.nbytes(updates(0))
    assert all(each.isnan().all() for each in decoded(sender, spoilt).values())
    assert sender.encode(updates(2)).equal(resumed.encode(updates(2)))


@pytest.mark.parametrize(
    ("make_it", "words"),
    [
        (lambda: UpdateCompression(3), "must be a compression method"),
        (lambda: UpdateCompression(wire_dtype=torch.int8), "wire_dtype must be"),
        (lambda: UpdateCompression("bf16", wire_dtype=torch.float16), "both set the dtype"),
        (lambda: UpdateCompression("topk", decay=1.5), "decay must be"),
        (lambda: UpdateCompression(DGC(clip_norm=1.0)), "clip_norm"),
        (lambda: UpdateCompression(Method()), r"encoding\(\)"),
        (lambda: UpdateCompression("topk").load_state_dict(UpdateCompression("dgc").state_dict()), "dgc, not of topk"),
    ],
)
@pytest.mark.thorough(but="<lambda>-must be a compression method")
def test_a_bad_argument_is_refused_by_name(make_it, words):
    with pytest.raises(ValueError, match=words):
        make_it()


def test_a_method_without_a_density_is_sent_in_its_encoding():
    from hpcdl.compress.encodings import Largest, Values

    class Tenth(Method):
        def encoding(self):
            return Largest(0.1, Values(torch.float32))

    update = {"weight": torch.ones(50, 40)}
    assert UpdateCompression(Tenth()).nbytes(update) < update["weight"].nbytes / 5

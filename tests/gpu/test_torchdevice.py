"""torch's emulated devices behave as CUDA's do, and show a missing wait."""

import copy
import ctypes
import io
import os
import threading

import pytest
import torch
from torch import nn

pytestmark = pytest.mark.usefixtures("gpu")
"""Those without the fixture `torchdevice` also run on real GPUs, which shows that the emulator has the right rules."""


def raises(call):
    try:
        call()
    except RuntimeError, TypeError:
        return True
    return False


def test_is_a_device(other_gpu):
    x = torch.ones(3, device="cuda")
    assert x.is_cuda and x.data_ptr() and str(x + x) == "tensor([2., 2., 2.], device='cuda:0')"
    assert raises(x.numpy) and raises(lambda: x + torch.ones(3)) and raises(lambda: x + x.to("cuda:1"))
    assert raises(lambda: x.dot(torch.ones(3))) and raises(lambda: x.normal_(generator=torch.Generator()))
    assert (x * torch.tensor(2.0))[torch.tensor([0])].item() == 2
    assert torch.accelerator.current_accelerator().type == "cuda"


@pytest.mark.skipif(os.environ.get("FAKECUDA_AWARE") == "1", reason="the host may read device memory")
def test_host_cannot_read_it():
    x = torch.ones(3, device="cuda")
    assert ctypes.CDLL(None).write(os.pipe()[1], ctypes.c_void_p(x.data_ptr()), 4) == -1


def test_trains_to_the_bits_of_the_cpu(torchdevice):
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(36, 3)
    one, x, y = nn.Sequential(*layers), torch.randn(8, 1, 8, 8), torch.arange(8) % 3
    for options in ({}, {"fused": True}):
        other = copy.deepcopy(one).cuda(1)
        for model, device in ((one, "cpu"), (other, "cuda:1")):
            optimizer = torch.optim.AdamW(model.parameters(), **options)
            for _ in range(5):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x.to(device)), y.to(device)).backward()
                optimizer.step()
        torch.testing.assert_close(one.state_dict(), other.state_dict(), check_device=False, rtol=0, atol=0)


def test_transformer_under_autocast():
    model = nn.Sequential(nn.Embedding(9, 8), nn.TransformerEncoderLayer(8, 2, 16), nn.Linear(8, 2)).cuda()
    with torch.autocast("cuda"):
        out = model(torch.randint(9, (4, 5), device="cuda"))
    out.sum().backward()
    assert out.dtype == torch.float16 and all(each.grad.isfinite().all() for each in model.parameters())


def test_copies_are_late(torchdevice):
    host = torch.zeros(3, pin_memory=True)
    host.copy_(torch.ones(3, device="cuda"), non_blocking=True)
    assert host.is_pinned() and host.sum() == 0
    torch.cuda.synchronize()
    assert host.sum() == 3


def test_streams_do_not_wait_for_each_other(torchdevice):
    x, side = torch.zeros(3).cuda(), torch.cuda.Stream()
    with torch.cuda.stream(side):
        x += 1
    assert x.sum() == 0
    torch.cuda.current_stream().wait_stream(side)
    assert x.sum() == 3


def test_record_stream_is_needed(torchdevice):
    for recorded in (False, True):
        x, side = torch.ones(9999).cuda(), torch.cuda.Stream()
        with torch.cuda.stream(side):
            y = x + x
        if recorded:
            x.record_stream(side)
        del x
        torch.zeros(9999).cuda()
        side.synchronize()
        assert y[0] == 2 * recorded


def test_backward_has_its_own_thread_and_the_stream_of_forward(other_gpu):
    seen, side = [], torch.cuda.Stream(1)
    with torch.cuda.stream(side):
        x = torch.ones(3, device="cuda", requires_grad=True)
        x.register_hook(lambda _: seen.extend([threading.get_ident(), torch.cuda.current_stream()]))
        (x * x).sum().backward()
    assert seen[0] != threading.get_ident() and seen[1] == side


def test_random_numbers_are_the_devices_own():
    x, state, host = torch.ones(99, device="cuda"), torch.cuda.get_rng_state(), torch.get_rng_state()
    first = nn.functional.dropout(x)
    assert not first.equal(nn.functional.dropout(x)) and host.equal(torch.get_rng_state())
    torch.cuda.set_rng_state(state)
    assert first.equal(nn.functional.dropout(x))


def test_is_saved_and_copied(other_gpu):
    x, file = torch.arange(5.0, device="cuda:1"), io.BytesIO()
    torch.save(x, file)
    assert torch.load(io.BytesIO(file.getvalue())).equal(x) and copy.deepcopy(x).equal(x)


def test_polling_counts_as_one_wait_for_the_stream_of_the_event(torchdevice):
    side, event = torch.cuda.Stream(), torch.cuda.Event()
    with torch.cuda.stream(side):
        torch.ones(3, device="cuda").add_(1)
        event.record()
    before, waits = torchdevice.counts(), torchdevice.waits_for(side)
    assert torchdevice.pending(side) >= 2
    while not event.query():
        pass
    assert torchdevice.counts(before)["waits"] == torchdevice.waits_for(side) - waits == 1
    assert not torchdevice.pending(side)


def test_a_lost_devices_copies_never_land(torchdevice):
    """Their target may have been freed when the error was raised."""
    x, host = torch.ones(3, device="cuda"), torch.zeros(3)
    torchdevice.faults().arm("lasting", 2)  # the wait after the copy's launch
    try:
        assert raises(lambda: host.copy_(x))
    finally:
        torchdevice.faults().clear()
    torch.cuda.synchronize()
    assert not host.any()

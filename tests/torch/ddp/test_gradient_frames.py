"""The architecture page lists the frames that a gradient really passes."""

import frames
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch import DistributedDataParallel  # noqa: E402


@pytest.mark.ranks(2)
@pytest.mark.parametrize("title", ["from hook to bucket", "from bucket to sum"], ids=["hook", "sum"])
def test_the_page_lists_the_frames_of_a_gradient(comm, title):
    model = DistributedDataParallel(torch.nn.Linear(200, 200, bias=False), comm=comm, overlap=False)
    expected = frames.listed(title)
    assert frames.traced(model(torch.ones(200)).sum().backward, expected[-1]) == expected

"""The fast check for inf and nan agrees with torch's own."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.finite import is_finite  # noqa: E402


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
@pytest.mark.thorough(but="dtype0")
def test_only_inf_and_nan_count_and_not_a_sum_that_overflows(dtype):
    largest, inf = torch.finfo(dtype).max, float("inf")
    for values in ([], [1, 2], [largest, largest], [1, inf], [inf, -inf], [largest, float("nan")]):
        x = torch.tensor(values, dtype=dtype)
        assert is_finite(x) == bool(x.isfinite().all()), values

"""Layouts of a sharded optimiser's flat buffer."""

import random
from itertools import pairwise

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.sharded.layout import ALIGNMENT, dense_strides, equal_shards, flattened, whole_tensor_shards  # noqa: E402
from hpcdl.torch.sharded.overlap import MIN_BUCKET_BYTES, default_buckets  # noqa: E402


@pytest.mark.parametrize("arrange", [equal_shards, whole_tensor_shards])
@pytest.mark.thorough(but="equal_shards")
def test_tensors_are_aligned_disjoint_and_fairly_divided(arrange):
    dice = random.Random(0)
    for _ in range(300):
        sizes = [dice.choice([1, 63, 64, 65, dice.randint(1, 9000)]) for _ in range(dice.randint(1, 12))]
        shards = dice.randint(1, 9)
        starts, bounds = arrange(sizes, shards)
        spans = sorted((start, start + size) for start, size in zip(starts, sizes, strict=True))
        lengths = [stop - start for start, stop in pairwise(bounds)]
        assert len(lengths) == shards
        assert not any(each % ALIGNMENT for each in (*starts, *bounds))
        assert all(first[1] <= second[0] for first, second in pairwise([(0, 0), *spans, (bounds[-1], 0)]))
        if arrange is equal_shards:
            assert len(set(lengths)) == 1
            assert bounds[-1] < sum(sizes) + ALIGNMENT * (len(sizes) + shards)
        else:
            assert not any(start < bound < stop for start, stop in spans for bound in bounds)
            assert max(lengths) - min(lengths) < max(sizes) + ALIGNMENT


def test_flattening_follows_the_memory():
    tensor = torch.arange(120).view(2, 3, 4, 5)
    for each in tensor, tensor.contiguous(memory_format=torch.channels_last), tensor.mT, tensor[..., ::2]:
        strides = dense_strides(each)
        assert flattened(each, strides).as_strided(each.shape, strides).equal(each)
    assert dense_strides(tensor.mT) == tensor.mT.stride()


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("owners", [0, 3])
@pytest.mark.thorough(but="0-0")
def test_default_buckets_have_each_parameter_once_in_reverse_and_none_is_tiny(seed, owners):
    dice = random.Random(seed)
    lengths = [dice.choice([256, 1024, 1 << 16, 1 << 18, 1 << 20]) for _ in range(100)]
    buckets = default_buckets([torch.empty(each, device="meta") for each in lengths], 2, owners)
    assert [number for each in buckets for number in each] == [*reversed(range(100))]
    sizes = [4 * sum(lengths[number] for number in each) for each in buckets]
    assert len(sizes) > 2
    assert min(sizes[:-1]) > ((2 * owners - 1) * 4 << 20 if owners else MIN_BUCKET_BYTES - 1)

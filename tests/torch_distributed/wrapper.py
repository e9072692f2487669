"""torch's tests of DistributedDataParallel with hpcdl's wrapper in place of torch's, and moved to the CPU."""

from __future__ import annotations

import importlib.util
import re
import sys
import types
from pathlib import Path
from typing import Any

import torch
import torch.testing._internal.common_distributed as helpers

import hpcdl.torch

TESTS = "torch.testing._internal.distributed.distributed_test"
ON_THE_CPU = {
    r"\.cuda\((?:[^()]|\([^()]*\))*\)": ".cpu()",
    r"torch\.cuda\.(set_device|manual_seed|synchronize)\(": "(lambda *_, **__: None)(",
    r"device_ids=(\[[^\]]*\]|gpu\w*)": "device_ids=None",
    r"\.to\((self\.rank|rank|device_id)\)": ".to('cpu')",
    r'device=(self\.rank|rank|my_rank|"cuda")(?=[,)\s])': "device='cpu'",
    r'torch\.device\(f?"cuda[^"]*"(, [\w.]+)?\)': "torch.device('cpu')",
    r"torch\.cuda\.current_device\(\)": "'cpu'",
    r"@unittest\.skipIf\(\s*IS_LINUX": "@unittest.skipIf(False and IS_LINUX",
    r"init_multigpu_helper\([^\n]*\)": "{rank: [rank] for rank in range(8)}",
}
"""Replacements in the tests' source."""


class Adapter(hpcdl.torch.DistributedDataParallel):
    """Takes any process group for that of all ranks."""

    _set_params_and_buffers_to_ignore_for_model = staticmethod(
        torch.nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model
    )

    def __init__(self, module: torch.nn.Module, comm: Any = None, *, process_group: Any = None, **options: Any) -> None:
        super().__init__(module, comm, **options)


def install() -> None:
    """Replace torch's wrapper, and import the changed tests under their own name."""
    torch.nn.parallel.DistributedDataParallel = Adapter
    helpers.skip_if_lt_x_gpu = helpers.nccl_skip_if_lt_x_gpu = lambda *_, **__: lambda test: test
    helpers.skip_if_no_gpu = lambda test: test
    path = importlib.util.find_spec(TESTS).origin
    source = Path(path).read_text()
    for pattern, replacement in ON_THE_CPU.items():
        source = re.sub(pattern, replacement, source)
    module = sys.modules[TESTS] = types.ModuleType(TESTS)
    exec(compile(source, path, "exec"), vars(module))

"""examples/own_loop.py keeps what its first lines promise."""

from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

torch = pytest.importorskip("torch", reason="torch is not installed")
EXAMPLE = (ROOT / "examples" / "own_loop.py").read_text()
SIGNAL = "step += 1; step == 40 and hpcdl.rank() and __import__('signal').raise_signal(10)"


@pytest.mark.exhaustive
def test_stopped_in_an_epoch_it_goes_on_to_the_same_bits_on_other_ranks(tmp_path: Path) -> None:
    (tmp_path / "calm.py").write_text(EXAMPLE)
    (tmp_path / "stops.py").write_text(EXAMPLE.replace("step += 1", SIGNAL))
    for ranks, name, status in ((1, "calm", 0), (2, "stops", 75), (3, "stops", 0)):
        done = run_ranks(
            ranks, "-m", "hpcdl", "run", f"{name}.py", "--epochs=2", f"--folder={name}", cwd=tmp_path, timeout_s=HANG_S
        )
        assert done.returncode == status and "ends the job" not in done.stderr, done.stderr
    assert done.stdout.startswith("epoch 2: ") and [*tmp_path.glob("stops/events.*")] and EXAMPLE.count("\n") < 100
    calm, stopped = (torch.load(max(tmp_path.glob(f"{name}/*/model.pt")))["model"] for name in ("calm", "stops"))
    torch.testing.assert_close(stopped, calm, rtol=0, atol=0)

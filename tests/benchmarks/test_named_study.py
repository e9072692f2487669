"""The study of named algorithms forces Open MPI's algorithm only where it says so, and reports what was measured."""

import os
import sys

from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.speed.named import run

FORCED = "OMPI_MCA_coll_tuned_allreduce_algorithm"


def test_the_page_has_each_jobs_ratios_or_its_problem(tmp_path, monkeypatch):
    def measure(job, *_):
        entry = job._asdict() | {"commit": "abc1234", "machine": "2 cores"}
        ratio = {"ring": 1.25, "rabenseifner": 0.8, None: 3}[os.environ.get(FORCED)]
        _, _, rows, _, sizes, *_ = job.command.split()
        cell = {"row": rows.split(",")[0], "ratio": ratio, "us": 7}
        results = [cell | {"size": int(size)} for size in sizes.split(",")]
        return entry | ({"problem": "no hosts"} if job.mpi == "mpich" else {"results": results})

    monkeypatch.setattr(run, "measure", measure)
    monkeypatch.setattr(run, "unavailable", lambda _: "")
    assert run.main(["--folder", str(tmp_path)]) == 1
    text = (tmp_path / "named.md").read_text()
    assert "500 us apart | 1.00 | 3 of 6 | 1.25 |" in text
    assert "| Open MPI's default, all layouts | 3.00 | 18 of 18 | 3.00 |" in text
    assert "| `ring` | `ring` | 6 / 6 | 1.25 (7) |" in text
    assert "- mpich 2+1 default: no hosts" in text

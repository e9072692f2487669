"""A sweep of hpcdl bench: its rows describe themselves, outlive a stop, and join into a table and a figure."""

import csv
import io
import json
import sys
from importlib.util import find_spec
from xml.etree import ElementTree

import numpy as np
import pytest
from mpi4py import MPI
from own_algorithms import named
from pretended import on_nodes

import hpcdl
from hpcdl.cli import bench as bench_command
from hpcdl.cli.bench.join import read
from hpcdl.cli.bench.output import results
from hpcdl.cli.main import main
from hpcdl.cli.plots import line_style
from hpcdl.tuning.table import mpi

QUICK = "bench", "--time", "0.001s", "--iterations", "1", "--min", "64", "--max", "256"
RELEASED = "size count type redop algorithm buffers time_us p10_us p90_us algbw_gb_s busbw_gb_s wrong ratio".split()  # noqa: SIM905
needs_matplotlib = pytest.mark.skipif(not find_spec("matplotlib"), reason="matplotlib is not installed")


def rows_of(text):
    return [*csv.DictReader(io.StringIO(text))]


@pytest.mark.ranks(3)
def test_what_cannot_serve_is_left_out_and_each_row_says_what_it_measured(command, comm, monkeypatch):
    left_out = "halving", "shared", named("one_chunk_short"), named("two_ports")
    timed = "ring", named("trivance"), "native"
    with on_nodes(comm, "2+1") as duplicate:
        monkeypatch.setattr(MPI, "COMM_WORLD", duplicate)
        done = command(*QUICK, "--format", "csv", "--algorithms", ",".join(left_out + timed))
        refused = command(*QUICK, "--algorithms", ",".join(left_out))
        monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    assert (done.returncode, refused.returncode, refused.stdout) == (0, 2, ""), done.stderr
    assert all(f"hpcdl: {name} is left out: " in done.stderr and name in refused.stderr for name in left_out)
    rows = rows_of(done.stdout)
    assert [(row["algorithm"], row["wrong"]) for row in rows] == [(name, "0") for name in timed] * 2
    assert [*rows[0]][: len(RELEASED)] == RELEASED
    context = {"route": "host", "ranks": "3", "nodes": "2", "layout": "2+1", "mpi": mpi(), "array": "numpy"}
    assert all(row.items() >= (context | {"emulated": "False"}).items() for row in rows)


@pytest.mark.thorough
@pytest.mark.ranks(2)
def test_a_function_that_differs_between_the_ranks_is_left_out(command, comm, folder):
    if comm.rank == 0:
        imports = "from mpi4py import MPI\nfrom own_algorithms import chain\n"
        (folder / "my.py").write_text(f"{imports}f = lambda *call: chain(*call, chunks=1 + MPI.COMM_WORLD.rank)")
    comm.Barrier()
    done = command(*QUICK, "--algorithms", f"ring,{folder}/my.py:f")
    assert done.returncode == 0 and "left out: its schedule differs between the ranks" in done.stderr, done.stderr


@pytest.mark.ranks(3)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="overlap")
@pytest.mark.parametrize(
    "options",
    ["--buffers both --floor --peer gloo", "--form call --out-of-place --op prod", "--overlap"],
    ids=["plans", "calls", "overlap"],
)
def test_bfloat16_is_timed_and_checked(command, monkeypatch, options):
    pytest.importorskip("torch")
    words = *QUICK, "--dtype", "bfloat16", "--format", "csv", "--algorithms", "ring,auto,native", *options.split()
    done = command(*words)
    assert done.returncode == 0 and "native is left out: MPI has no bfloat16" in done.stderr, done.stderr
    assert {(row["type"], row["array"], row["wrong"]) for row in rows_of(done.stdout)} == {("bfloat16", "torch", "0")}
    if "call" in options:
        dtypes = set()
        monkeypatch.setattr(hpcdl, "allreduce", lambda x, *_, **__: dtypes.add(str(x.dtype)))
        assert command(*words).returncode == 1 and dtypes == {"torch.bfloat16"}


@pytest.mark.ranks(2)
@pytest.mark.parametrize("form", ["json", "csv"])
def test_the_file_is_complete_after_each_size(command, comm, folder, monkeypatch, form):
    file, compete_at, saved = folder / "results", bench_command.compete_at, []

    def watched(*given, **options):
        comm.Barrier()
        text = file.read_text()
        saved.append([int(row["size"]) for row in (json.loads(text)["results"] if form == "json" else rows_of(text))])
        return compete_at(*given, **options)

    monkeypatch.setattr(bench_command, "compete_at", watched)
    assert command(*QUICK, "--factor", "2", "--algorithms", "ring", "--format", form, "--output", file).returncode == 0
    assert saved == [[], [64], [64, 128]] and [row["size"] for row in read(str(file))] == [64, 128, 256]


def row(size, algorithm, time_us, **more):
    measured = dict(zip(RELEASED, (size, size // 4, "float32", "sum", algorithm, "private"), strict=False))
    times = {"time_us": time_us, "p10_us": time_us / 2, "p90_us": time_us * 2, "algbw_gb_s": 1.0, "busbw_gb_s": 1.0}
    return measured | times | {"wrong": 0, "ratio": None} | more


def save(file, ranks, **more):
    context = {"route": "host", "ranks": ranks, "nodes": ranks, "layout": f"{ranks}x1", "mpi": "MPICH 5.0.2"}
    context |= {"array": "numpy", "emulated": False, "form": "plan", "place": "in place"} | more
    batches = [[row(size, name, ranks + 0.5, **context) for name in ("ring", "native")] for size in (64, 256)]
    with results(str(file), file.suffix[1:], {"ranks": ranks}) as write:
        for batch in batches:
            write(batch)
    return [each for batch in batches for each in batch]


@pytest.fixture
def joined(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "mpi4py", None)
    return lambda words: (main(["bench", "--join", *words.split()]), *capsys.readouterr())


def test_json_and_csv_join_in_the_order_of_their_ranks_without_mpi(joined, tmp_path):
    expected = [*save(tmp_path / "b.csv", 2), *save(tmp_path / "a.json", 10)]
    (tmp_path / "empty.json").touch()
    status, out, err = joined("a.json b.csv empty.json ./a.json --format json")
    assert (status, json.loads(out)["results"], err) == (0, expected, "hpcdl: empty.json has no results\n")
    titles, *lines = (line.split() for line in joined("a.json b.csv")[1].splitlines()[1:])
    assert [dict(zip(titles, line, strict=True))["layout"] for line in lines] == ["2x1"] * 4 + ["10x1"] * 4


@pytest.mark.parametrize("name", ["cut.json", "cut.csv"])
def test_of_a_file_that_is_cut_off_the_whole_lines_count(tmp_path, name):
    rows = save(tmp_path / name, 2)
    text = (tmp_path / name).read_text()
    for cut in range(text.rindex("native") - 10, text.rindex("native") + 70, 9):
        (tmp_path / name).write_text(text[:cut])
        assert read(str(tmp_path / name)) == rows[:3]


def test_results_of_earlier_releases_join(joined, tmp_path):
    header = {"mpi": "MPICH 4.1", "ranks": 3, "ranks_per_host": {"a": 2, "b": 1}, "gpu": "2 x fake; EMULATED: these"}
    (tmp_path / "old.json").write_text(json.dumps({"header": header, "results": [row(64, "ring", 1.0)]}))
    (tmp_path / "old.csv").write_text(f"{','.join(RELEASED)}\n64,16,float32,sum,ring,private,1.5,1,2,1,1,0,\n")
    columns = "ranks", "nodes", "layout", "mpi", "emulated"
    rows = rows_of(joined("old.csv old.json --format csv")[1])
    assert [[each[name] for name in columns] for each in rows] == [
        ["3", "2", "2+1", "MPICH 4.1", "True"],
        ["", "", "old.csv", "", ""],
    ]


@pytest.mark.thorough
def test_what_cannot_be_joined_is_refused(joined, tmp_path):
    save(tmp_path / "a.json", 2)
    save(tmp_path / "a.table", 2)
    save(tmp_path / "wrong.csv", 2, wrong=5)
    (tmp_path / "other.json").write_text('{"header": {}, "results": [{"size": "long"}]}')
    (tmp_path / "empty").touch()
    for words, said in {
        "a.json --max 1KiB": "leave out --max",
        "a.json --out-of-place": "leave out --out-of-place",
        "a.json --output ./a.json": "one of the files to join",
        "a.json missing": "missing: No such file",
        "a.json a.table": "a.table is no result of hpcdl bench --format json or csv",
        "other.json": "other.json is no result",
        "empty": "there are no results in empty",
    }.items():
        status, out, err = joined(words)
        assert (status, out) == (2, "") and said in err
    assert joined("wrong.csv")[0] == 1


def test_lines_differ_without_colour():
    assert len({(line_style(index)["marker"], line_style(index)["linestyle"]) for index in range(55)}) == 55


@needs_matplotlib
@pytest.mark.thorough
def test_the_figure_has_panels_for_each_layout_with_the_spread(joined, tmp_path, monkeypatch):
    from matplotlib.figure import Figure

    figures, savefig = [], Figure.savefig
    monkeypatch.setattr(Figure, "savefig", lambda *given, **how: figures.append(given[0]) or savefig(*given, **how))
    save(tmp_path / "2.json", 2)
    save(tmp_path / "3.csv", 3)
    save(tmp_path / "gpu.json", 3, array="cupy", route="staged", emulated=True)
    assert joined("3.csv gpu.json 2.json --plot sweep.svg")[0] == 0
    axes = figures[0].axes
    assert [panel.get_title() for panel in axes] == ["2 ranks: 2 nodes of 1", "3 ranks: 3 nodes of 1"] * 2
    assert [len(panel.get_lines()) for panel in axes] == [2, 4] * 2
    assert np.allclose(axes[0].collections[0].get_segments(), [[(64, 1.25), (64, 5)], [(256, 1.25), (256, 5)]])
    text = "".join(ElementTree.parse(tmp_path / "sweep.svg").getroot().itertext())
    assert "EMULATED" in text and "ring (cupy, staged, emulated)" in text and "ring (numpy, host)" in text

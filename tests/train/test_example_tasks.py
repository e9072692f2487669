"""The example tasks for a table and for a folder of images learn, without a warning."""

import gzip
import json
import random
from importlib.util import find_spec
from pathlib import Path

import pytest
from mpi4py import MPI
from pages import ROOT, blocks

pytest.importorskip("torch", reason="torch is not installed")

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough, pytest.mark.usefixtures("no_advice")]

EXAMPLES = ROOT / "examples" / "tasks"
COLOURS = {"red": (200, 40, 40), "green": (40, 200, 40), "blue": (40, 40, 200)}


@pytest.fixture(autouse=True)
def world(comm, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)


def test_the_table_example_learns_a_table_as_excel_saves_it(comm, command, folder):
    pytest.importorskip("pandas")
    file, dice = folder / "colours.csv", random.Random(0)
    rows = [[name, *(value + dice.randint(-30, 30) for value in COLOURS[name]), 1] for name in [*COLOURS] * 40]
    if comm.rank == 0:
        lines = ["colour;r;g;b;constant", *(";".join(map(str, row)) for row in rows), ""]
        file.write_text("\r\n".join(lines), encoding="utf-8-sig")
    comm.Barrier()
    words = ["train", EXAMPLES / "table.py", "--data", file]
    done = command(*words, "--label", "colour", "--epochs", 20, "--target-accuracy", 0.95)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    assert done.stderr.count("inputs: r, g, b, constant") == done.stderr.count("blue (40), green (40), red (40)") == 1
    assert "name the column with --label" in command(*words).stderr


def public_table(name, columns, comm, folder):
    """Return a copy of a table of mlxtend's, with a header."""
    pytest.importorskip("pandas")
    if not (package := find_spec("mlxtend")):
        pytest.skip("mlxtend is not installed")
    if comm.rank == 0:
        rows = gzip.decompress(Path(package.origin).with_name("data").joinpath("data", name).read_bytes())
        (folder / "t.csv").write_bytes(",".join([*columns, "label\n"]).encode() + rows)
    comm.Barrier()
    return ["train", EXAMPLES / "table.py", "--data", folder / "t.csv"]


def test_the_defaults_learn_iris_and_the_manuals_program_predicts_with_the_output(comm, command, folder, monkeypatch):
    train = public_table("iris.csv.gz", "abcd", comm, folder)
    done = command(*train, "--target-accuracy", 0.93, "--output", folder / "trained")
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    if comm.rank == 0:
        (folder / "new.csv").write_text("d,c,b,a\n0.2,1.5,3.4,5.0\n2.2,5.9,3.0,6.8\n1.3,4.2,,5.9\n")
        monkeypatch.chdir(folder)
        exec(blocks(ROOT / "docs" / "trainer" / "task-files.md")[-1].text, program := {})
        assert program["names"] == ["0", "2", "1"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("options", [["--epochs", 2], ["--target-accuracy", 0.9]], ids=["short", "default"])
def test_the_test_loss_of_mnist_as_a_table_stays_below_one(comm, command, folder, options):
    train = public_table("mnist_5k.csv.gz", map(str, range(784)), comm, folder)
    assert command(*train, "--log-dir", folder, *options).returncode == 0
    records = map(json.loads, (folder / "log.jsonl").read_text().splitlines())
    assert max(record["test_loss"] for record in records if record["kind"] == "epoch") < 1


def test_the_image_example_learns_images_of_mixed_sizes_among_other_files(comm, command, folder):
    image = pytest.importorskip("PIL.Image")
    for name, colour in COLOURS.items() if comm.rank == 0 else ():
        (folder / name).mkdir()
        for other in ("._0.png", "notes.txt"):
            (folder / name / other).write_text("no image")
        for number in range(15):
            image.new("RGB", (8 + number, 12), colour).save(folder / name / f"{number}.{('png', 'JPG')[number % 2]}")
    comm.Barrier()
    done = command("train", EXAMPLES / "image_folder.py", "--data", folder, "--size", 8, "--target-accuracy", 0.95)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    assert "36 training and 9 test samples" in done.stdout
    assert done.stderr.count("classes: blue (15), green (15), red (15)") == 1

"""The example tasks for a table and for a folder of images learn, without a warning."""

import random
from pathlib import Path

import pytest
from mpi4py import MPI

pytest.importorskip("torch", reason="torch is not installed")

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough, pytest.mark.usefixtures("no_advice")]

EXAMPLES = Path(__file__).parents[3] / "examples" / "tasks"
COLOURS = {"red": (200, 40, 40), "green": (40, 200, 40), "blue": (40, 40, 200)}


@pytest.fixture(autouse=True)
def world(comm, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)


def test_the_table_example_learns_a_table_as_excel_saves_it(comm, command, folder):
    file, dice = folder / "colours.csv", random.Random(0)
    rows = [[name, *(value + dice.randint(-30, 30) for value in COLOURS[name]), 1] for name in [*COLOURS] * 40]
    if comm.rank == 0:
        lines = ["colour;r;g;b;constant", *(";".join(map(str, row)) for row in rows), ""]
        file.write_text("\r\n".join(lines), encoding="utf-8-sig")
    comm.Barrier()
    words = ["train", EXAMPLES / "table.py", "--data", file]
    done = command(*words, "--label", "colour", "--target-accuracy", 0.95)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    assert "name the column with --label" in command(*words).stderr
    assert "the column 'colour' must hold numbers, got 'red'" in command(*words, "--label", "r").stderr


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

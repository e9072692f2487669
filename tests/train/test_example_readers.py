"""The example tasks read files as people save them. The expected values come from the data that was written."""

import json
import random
import re
import runpy
import struct
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
pd = pytest.importorskip("pandas", reason="pandas is not installed")
Image = pytest.importorskip("PIL.Image", reason="Pillow is not installed")

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train.task.definition import load_functions, read  # noqa: E402

pytestmark = pytest.mark.thorough

EXAMPLES = Path(__file__).parents[2] / "examples" / "tasks"
CLASSES = ["None", "blå", "red"]


@pytest.fixture
def load(tmp_path, monkeypatch):
    def load_task(example, data, **options):
        """Return all inputs and labels, test set first, what `save` writes, and the notes."""
        notes = []
        monkeypatch.setattr("hpcdl.utils.logs.logger.info", notes.append)
        task = read(EXAMPLES / example, {"data": str(data), **options})
        task.save(tmp_path)
        task.train.dataset.augment = False
        batches = [samples(np.arange(len(samples))) for samples in (task.test, task.train)]
        x, y = (torch.cat(parts) for parts in zip(*batches, strict=True))
        saved = json.loads((tmp_path / "data.json").read_text())
        assert task.make()(x).shape == (len(y), len(saved["classes"]))
        return x, y, saved, "\n".join(notes)

    return load_task


# ---- tables ----------------------------------------------------------------------------------------------------------


def test_a_test_file_is_scaled_and_numbered_as_the_training_table(load, tmp_path):
    rows = [f"{number * 1.5},{number % 7},{CLASSES[number % 3]}" for number in range(30)]
    (tmp_path / "old.csv").write_text("\n".join(["a,b,label", *rows]))
    (tmp_path / "new.csv").write_text("\n".join(["a,b,label", *rows[2::3], "1,1,"]))
    x, y, _, _ = load("table.py", tmp_path / "old.csv")
    new_x, new_y, _, _ = load("table.py", tmp_path / "old.csv", test_file=str(tmp_path / "new.csv"))
    expected = x[y == 2]
    torch.testing.assert_close(new_x[:10], expected[expected[:, 0].argsort()])
    assert new_y[:10].tolist() == [2] * 10 and len(new_y) == 10 + 24


def random_frame(dice):
    columns = {
        "größe, cm": [round(dice.uniform(-9, 9), 2) for _ in range(30)],
        "mass": [dice.randint(900, 5000) for _ in range(30)],
        "island": [dice.choice(["north", "south; far"]) for _ in range(30)],
        "label": CLASSES * 10,
    }
    frame = pd.DataFrame(columns).astype({"mass": "Int64"})
    for name in ("größe, cm", "mass", "island"):
        frame.loc[dice.randrange(30), name] = None
    return frame[dice.sample([*columns], 4)]


def save_at_random(frame, dice, file):
    """Write the frame in a random dialect, with rows and columns that hold no data."""
    frame, decimal = frame.astype(object), dice.choice(".,")
    separator = dice.choice(",;\t|")
    grouping = dice.choice(["", " ", ".,".replace(decimal, "")])
    frame["mass"] = frame["mass"].map(lambda mass: f"{mass:,}".replace(",", grouping), na_action="ignore")
    frame["größe, cm"] = frame["größe, cm"].map(lambda size: str(size).replace(".", decimal), na_action="ignore")
    frame.loc[2, "label"] = dice.choice(["red ", " red", "RED", "red\xa0", "red."])
    frame.loc[30] = frame.loc[0]
    frame.loc[30, "label"] = dice.choice([None, " ", "NA"])
    frame = frame.rename(columns={"label": dice.choice(["label", "Label", " LABEL "])})
    missing, end = dice.choice(["", "NA", "?"]), dice.choice(["\n", "\r\n", "\r"])
    text = frame.to_csv(sep=separator, na_rep=missing, index=dice.random() < 0.5, lineterminator=end)
    title = dice.choice(["", f"sep={separator}{end}", f"Birds, by label{end}{end}", f"Label{separator * 3}{end}"])
    text = title + text + dice.choice(["", end, f"{separator * 3}{end}"])
    file.write_bytes(text.encode(dice.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"])))


@pytest.mark.parametrize("seed", range(16))
def test_a_table_is_read_the_same_in_any_dialect(load, tmp_path, seed):
    dice = random.Random(seed)
    save_at_random(frame := random_frame(dice), dice, tmp_path / "t.csv")
    x, y, saved, notes = load("table.py", tmp_path / "t.csv", na_labels="missing")
    frame = frame.iloc[torch.randperm(30, generator=torch.Generator().manual_seed(0)).tolist()]
    assert [saved["classes"][index] for index in y] == [*frame.pop("label")]
    assert sorted(saved["inputs"]) == ["größe, cm", "island=north", "island=south; far", "mass"]
    inputs = pd.get_dummies(frame, prefix_sep="=")[saved["inputs"]].astype(float)
    assert saved["mean"] == pytest.approx([*inputs[6:].mean()], rel=1e-5, abs=1e-5)
    expected = ((inputs - saved["mean"]) / saved["scale"]).fillna(0)
    np.testing.assert_allclose(x, expected, atol=1e-4)  # float32
    np.testing.assert_allclose(x[6:].std(0), 1, atol=1e-4)
    assert "classes: None (10), blå (10), red (10)" in notes and re.search("left out: .*1 row", notes)


def write(tmp_path, header, row, count=20):
    (tmp_path / "t.csv").write_text("\n".join([header, *map(row, range(count)), ""]), encoding="utf-8")
    return tmp_path / "t.csv"


def read_inputs(file, saved):
    return runpy.run_path(EXAMPLES / "table.py")["read_inputs"](file, saved)


@pytest.mark.parametrize("seed", range(8))
def test_new_rows_in_any_dialect_get_the_inputs_of_the_training(load, tmp_path, seed):
    dice = random.Random(seed)
    frame = random_frame(dice).assign(**{"a=b": [dice.choice(["TRUE", "false", "None"]) for _ in range(30)]})
    save_at_random(frame, dice, tmp_path / "t.csv")
    x, _, saved, _ = load("table.py", tmp_path / "t.csv", na_labels="missing")
    save_at_random(frame[dice.sample([*frame], 5)].replace({"TRUE": "True"}), dice, tmp_path / "new.csv")
    order = torch.randperm(30, generator=torch.Generator().manual_seed(0))
    for name in ("t.csv", "new.csv"):
        inputs = read_inputs(tmp_path / name, saved)
        np.testing.assert_allclose(inputs[order], x, atol=1e-5)  # a missing number is the mean, in float32
        assert inputs[30].equal(inputs[0]) and len(inputs) == 31  # the last has no label


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("x,other\n1,a", "must be named 'kind'"),
        ("kind,other\na,1", "has no column 'x' among kind, other: the model needs it"),
        ("x,kind\n1 kg,a", "'x' must have numbers or empty cells, but has 1 kg"),
        ("x,kind\n1,c", "'kind' must have a, b or empty cells, but has c"),
    ],
)
def test_new_rows_that_lack_an_input_are_refused(load, tmp_path, text, error):
    saved = load("table.py", write(tmp_path, "x,kind,label", lambda i: f"{i % 7},{'ab'[i % 2]},{i % 3}"))[2]
    (tmp_path / "new.csv").write_text(text)
    for version in (saved, {key: saved[key] for key in ("inputs", "mean", "scale", "limit")}):  # as 0.9.0 saved it
        with pytest.raises(ValueError, match=error):
            read_inputs(tmp_path / "new.csv", version)


@pytest.mark.parametrize(("text", "numbers"), [("x\n1.250", [1250]), ("X\n1.250\n900.5\n", [1.25, 900.5])])
def test_new_rows_have_the_trainings_decimal_mark_unless_they_show_another(load, tmp_path, text, numbers):
    saved = load("table.py", write(tmp_path, "x;label", lambda i: f"{i * 99},5;{i % 2}"))[2]
    (tmp_path / "new.csv").write_text(text)
    x = read_inputs(tmp_path / "new.csv", saved)[:, 0] * saved["scale"][0] + saved["mean"][0]
    assert x.tolist() == pytest.approx(numbers, abs=0.01)


def test_a_rare_value_stays_within_the_limit(load, tmp_path):
    def row(number):
        rare = [255 if number == column else int(number == 39 - column) for column in range(40)]
        return ",".join(map(str, [number % 2, 0.1 + (number == 4), *rare]))

    file = write(tmp_path, ",".join(["label", *map(str, range(41))]), row, 40)
    x, _, saved, _ = load("table.py", file)
    assert x.abs().max() == saved["limit"] == 10 and min(saved["scale"]) > 0.1
    assert read_inputs(file, saved).abs().max() == 10


def test_plain_numbers_are_read_without_string_operations_on_each_cell(load, tmp_path, monkeypatch):
    monkeypatch.delattr(pd, "to_numeric")  # the last of them
    file = write(tmp_path, "x,y,label", lambda number: f"1.250,{'' if number == 3 else -2e-3},{number % 2}")
    assert load("table.py", file)[2]["mean"] == pytest.approx([1.25, -2e-3])


def test_row_numbers_names_and_dropped_columns_are_no_inputs(load, tmp_path):
    file = write(tmp_path, ",Unnamed: 0,Id,name,x,label", lambda i: f"{i},{i},{i},n{i},{i % 3},{i // 10}")
    assert "pass --drop 'Id'" in load("table.py", file)[3]
    _, _, saved, notes = load("table.py", file, drop=("id", "Unnamed: 0"))
    assert saved["inputs"] == ["x"]
    assert "left out: Id, Unnamed: 0, column 1 (no name), column 2 (no name), name (20 different texts)" in notes


def test_spellings_of_one_class_and_a_row_of_totals_make_no_classes(load, tmp_path):
    labels = ["1", "1", "1.0", "a", "a", "A", "A", "blå", "blå", "bla\u030a", "Total"]
    file = write(tmp_path, "label,x", lambda number: f"{labels[number]},{number % 2}", len(labels))
    assert "classes: 1 (3), A (2), a (2), blå (3)\n" in load("table.py", file)[3]


@pytest.mark.parametrize(
    ("header", "row", "options", "message"),
    [
        ("x;Kind", lambda i: f"{i};{i % 2}", {}, "no column 'label' among x, Kind: name the column with --label"),
        ("5.1,3.5,setosa", lambda i: f"{i},1,a", {}, "among 5.1, 3.5, setosa: .* add a header"),
        ("PK\3\4\0", str, {}, "is no text file"),
        ("x,label", lambda i: "", {}, "0 rows"),
        ("x,label", lambda i: f"{i},{'ab'[i % 2] if i else 'null'}", {}, "label null may be a class .* --na-labels"),
        ("x,kind", lambda i: f"{i},{'ab'[i % 2]}", {"label": "a"}, "'a' as a value, and no such column among x, kind"),
        ("a name of twenty letters\0\0,label", lambda i: f"{i},{i % 2}", {}, "is no text file"),
        ("", lambda i: "", {}, "no column 'label'"),
        ("x,label", lambda i: f"{i},{i % 2}", {"drop": ("y",)}, "named 'y', but the columns are x, label"),
        ("label,x,label", lambda i: f"{i % 2},{i},0", {}, "one column must be named 'label'"),
        ("x,label", lambda i: f"{i or 'n.d.'},{i % 2}", {}, "'x' holds numbers, but also n.d."),
        ("x,label", lambda i: f"{i or 'inf'},{i % 2}", {}, "'x' holds numbers, but also inf"),
        ("x,label", lambda i: f"{i},a", {}, r"1 classes: a \(20\)"),
        ("x,label", lambda i: f"{i},5,{i % 2}", {}, "line 2"),
        ("x;label", lambda i: f"{1 + i},250;{i % 2}", {}, "1,250, .* --decimal"),
    ],
)
def test_an_unclear_table_is_refused_with_what_was_found(load, tmp_path, header, row, options, message):
    with pytest.raises(DataError, match=message):
        load("table.py", write(tmp_path, header, row), **options)


@pytest.mark.parametrize(
    ("labels", "meaning", "classes"),
    [
        (["EU", "NA", "AS", ""], "class", "AS (5), EU (5), NA (5)"),
        (["EU", "NA", "AS", ""], "missing", "AS (5), EU (5)"),
        (["0", "NA", "1.0", ""], None, "0 (5), 1.0 (5)"),
        (["EU", "", "AS", ""], None, "AS (5), EU (5)"),
    ],
)
def test_a_label_na_is_what_the_option_says_or_a_gap_among_numbers(load, tmp_path, labels, meaning, classes):
    file = write(tmp_path, "x,label", lambda number: f"{number % 3},{labels[number % 4]}")
    assert f"classes: {classes}\n" in load("table.py", file, na_labels=meaning)[3]


def test_a_class_may_have_its_columns_name(load, tmp_path):
    file = write(tmp_path, "x,spam", lambda number: f"{number % 3},{'spam' if number % 2 else 'ham'}")
    assert load("table.py", file, label="spam")[2]["classes"] == ["ham", "spam"]


@pytest.mark.parametrize(("decimal", "mean"), [(",", 1.25), (".", 1250)])
def test_an_option_says_what_a_comma_means(load, tmp_path, decimal, mean):
    file = write(tmp_path, "x;label", lambda number: f"1,250;{number % 2}")
    assert load("table.py", file, decimal=decimal)[2]["mean"] == [mean]


# ---- images ----------------------------------------------------------------------------------------------------------

GREYS = np.full((8, 8), 255, "uint8")
GREYS[:2], GREYS[2:, :3] = 0, 102  # no rotation or reflection leaves it as it is


def save_turned(file, orientation, turn):
    exif = Image.Exif()
    exif[0x0112] = orientation
    Image.fromarray(GREYS).transpose(turn).save(file, exif=exif)


def save_turned_with_a_faulty_tag(file):
    """The camera's name is a number, which Pillow reads but cannot write back."""
    tags = struct.pack("<IHHHIfHHIII", 8, 2, 0x010F, 11, 1, 1.0, 0x0112, 3, 1, 6, 0)
    Image.fromarray(GREYS).transpose(Image.Transpose.ROTATE_90).save(file, exif=b"Exif\0\0II*\0" + tags)


def save_transparent(file, mode):
    Image.fromarray(np.dstack([0 * GREYS, 255 - GREYS])).convert(mode).save(file)


IMAGES = {
    "png": lambda file: Image.fromarray(GREYS).save(file),
    "cmyk.TIFF": lambda file: Image.fromarray(GREYS).convert("CMYK").save(file),
    "gif": lambda file: Image.fromarray(GREYS).save(file),
    "turned.png": lambda file: save_turned(file, 6, Image.Transpose.ROTATE_90),
    "turned.tif": lambda file: save_turned(file, 8, Image.Transpose.ROTATE_270),
    "faulty-tag.png": save_turned_with_a_faulty_tag,
    "faulty-exif.png": lambda file: Image.fromarray(GREYS).save(file, exif=b"Exif\0\0no header here"),
    "16.png": lambda file: Image.fromarray(GREYS.astype("uint16") * 257).save(file),
    "16.tif": lambda file: Image.fromarray((GREYS.astype("uint16") * 257).astype(">u2")).save(file),
    "12.tif": lambda file: Image.fromarray((GREYS / 255 * 4095).astype("uint16")).save(file),
    "float.tif": lambda file: Image.fromarray(GREYS.astype("float32") / 255).save(file),
    "rgba.png": lambda file: save_transparent(file, "RGBA"),
    "la.png": lambda file: save_transparent(file, "LA"),
    "palette.png": lambda file: (
        Image.fromarray(GREYS + 2 * (GREYS == 255).astype("uint8")).convert("P").save(file, transparency=1)
    ),
    "white.png": lambda file: Image.fromarray(np.dstack([0 * GREYS + 255, GREYS])).save(file),
}


def write_images(root, folders, kind="png"):
    for folder in folders:
        (root / folder).mkdir(parents=True)
        for number in range(3):
            IMAGES[kind](root / folder / f"{number}.{kind}")
    return root


@pytest.mark.parametrize("kind", IMAGES)
def test_an_image_is_read_as_a_viewer_shows_it(load, tmp_path, kind):
    x, _, saved, _ = load("image_folder.py", write_images(tmp_path / "photos", "ab", kind), size=8)
    np.testing.assert_allclose(x * saved["scale"] + saved["mean"], np.broadcast_to(GREYS, (6, 3, 8, 8)), atol=0.01)


def test_subfolders_belong_to_their_class_and_the_rest_is_listed(load, tmp_path):
    root = write_images(tmp_path / "photos", ["train/monday", "train/friday", "car", "__MACOSX/car", "car/.cache"])
    (root / "car" / "linked").symlink_to(write_images(tmp_path / "elsewhere", "a"))
    (root / "bus").mkdir()
    for name in ("bus/1.heic", "car/._0.png", "labels.txt"):
        (root / name).write_text("no image")
    _, y, saved, notes = load("image_folder.py", f"{root}/")
    assert saved["classes"] == ["car", "train"] and y.bincount().tolist() == [6, 6]
    assert "classes: car (6), train (6)" in notes
    assert "left out: bus (no image), 1 files *.heic in bus, 1 files outside the classes" in notes


def test_classes_of_imagenet_are_not_taken_for_training_and_test_sets(load, tmp_path):
    classes = ["bullet_train", "goldfish", "tabby", "teapot", "test_tube"]
    assert load("image_folder.py", write_images(tmp_path / "photos", classes))[2]["classes"] == classes


def test_a_path_object_is_read_as_its_text_is(tmp_path):
    root = write_images(tmp_path / "photos", "ab")
    IMAGES["png"](root / "cover.png")
    train, test = load_functions(EXAMPLES / "image_folder.py")["data"](root)
    assert len(train.dataset) + len(test) == 6


@pytest.mark.parametrize(
    ("folders", "message"),
    [
        (["cats/a", "cats/b"], r"2 or more classes; classes: cats \(6\)"),
        (["train/cat", "train/dog", "Val/cat"], "pass --data with the training set's folder"),
    ],
)
def test_a_folder_without_classes_is_refused(load, tmp_path, folders, message):
    with pytest.raises(DataError, match=message):
        load("image_folder.py", write_images(tmp_path / "photos", folders))


@pytest.mark.parametrize("length", [0, 50])
def test_a_broken_image_is_named(load, tmp_path, length):
    file = write_images(tmp_path / "photos", "ab") / "b" / "1.png"
    file.write_bytes(file.read_bytes()[:length])
    with pytest.raises(DataError, match=re.escape(f"cannot read the image {file}")):
        load("image_folder.py", tmp_path / "photos")

"""A table's header is told from its titles and from its data."""

import csv
import random

import pytest

from hpcdl.data import DataError
from hpcdl.tasks.records import records


def texts(tmp_path, table, columns=()):
    (tmp_path / "a.csv").write_text(table)
    return [record.values[-1] for record in records(tmp_path / "a.csv", "csv", columns)]


@pytest.mark.parametrize(
    ("table", "columns"),
    [
        ("id,type,content\n1,text,Hello\n2,image,a.jpg\n", ()),
        (",type,content\n0,image,a.jpg\n1,Text,Hello\n", ()),
        ("Export\n\ntype;content\n\ntext;Hello\n\nimage;a.jpg\n", ()),
        ("id, type\n1, text\n2, image\n", ()),
        ("1,text,Hello\n2,image,a.jpg\n3,text,Bye\n", ()),
        ("id,type,content\n1,text,Hello\n2,text,Bye\n", ["text"]),
    ],
)
def test_a_row_of_data_is_not_taken_for_the_header(tmp_path, table, columns):
    with pytest.raises(DataError, match=r"may be a row of data.* --column"):
        texts(tmp_path, table, columns)


@pytest.mark.parametrize(
    "title",
    ["", "March\n\n", "March,\n,\n", "By Ann, 4 March\n", "sep=,\n", "Messages\n", "Text,\n", "Date,4 March\n\n"],
)
@pytest.mark.parametrize("header", ["type,text", "prompt,completion"])
def test_titles_are_skipped(tmp_path, title, header):
    assert texts(tmp_path, f"{title}{header}\ntext,Hello\n{header}\nnote,NA\n") == ["Hello", "NA"]


@pytest.mark.parametrize("line_end", ["\n", "\n\n"])
@pytest.mark.parametrize("columns", [[], ["text"]])
def test_a_single_row_with_the_name_as_a_value_is_no_header(tmp_path, line_end, columns):
    with pytest.raises(DataError, match="may be a row of data"):
        texts(tmp_path, line_end.join(["id,type,body", "1,text,Hello", "2,note,Bye"]), columns)


@pytest.mark.parametrize("table", ["By,Ann\nid,text\n1,Hello\n", "id,text\n1,text\n2,Hello\n"])
def test_naming_the_column_settles_a_doubtful_header(tmp_path, table):
    assert texts(tmp_path, table, ["text"])[-1] == "Hello"


@pytest.mark.parametrize("cell", ["audio; text; video", "image | text", "A table:\nid,text\n1,a"])
def test_a_cell_of_a_single_column_is_no_header(tmp_path, cell):
    quoted = f'"{cell}"' if "\n" in cell else cell
    assert texts(tmp_path, f"text\nHello\n{quoted}\nBye\n") == ["Hello", cell, "Bye"]


@pytest.mark.parametrize(
    "table",
    [
        "text\nHello\nimage | text\nyes | no\n",
        "type,2024\n\ntext,Hello\n\nimage,a.jpg\n",
        "id,,content\n1,text,Hello\n2,image,a.jpg\n",
    ],
)
def test_a_header_and_its_rows_are_not_taken_for_titles(tmp_path, table):
    with pytest.raises(DataError, match="may be a row of data"):
        texts(tmp_path, table)


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_a_lone_name_is_a_title_above_a_wider_table(tmp_path, delimiter):
    assert texts(tmp_path, 'Messages\n\nid,text\n\n1,"Hello\nthere"\n'.replace(",", delimiter)) == ["Hello\nthere"]


@pytest.mark.parametrize("seed", range(5))
def test_a_tsv_has_its_rows_whether_it_is_quoted_or_not(tmp_path, seed):
    sentences = ["She left.", '"I will be back.', 'Wait for me."', '"Wait," he said.', 'A 5" nail.']
    texts = [*random.Random(seed).choices(sentences, k=4), *sentences[1:3]]
    path = tmp_path / "sentences.tsv"
    path.write_text("id\ttext\n" + "".join(f"{number}\t{text}\n" for number, text in enumerate(texts)))
    assert [record.values[0] for record in records(path, "csv")] == texts
    for quoted in (texts, [*texts, "two\nlines", "a\ttab"], ["def f():\n\treturn 1"]):
        with open(path, "w", newline="") as file:
            csv.writer(file, delimiter="\t").writerows([("id", "text"), *enumerate(quoted)])
        assert [record.values[0] for record in records(path, "csv")] == quoted

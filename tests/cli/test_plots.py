"""The suffix of --plot decides the file's format."""

import pytest

from hpcdl.cli.plots import cannot_plot, panels

pytest.importorskip("matplotlib")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "start"), [("a.png", b"\x89PNG"), ("a.PDF", b"%PDF"), ("a.jpg", b"\xff\xd8"), ("a", b"<?xml")]
)
def test_the_suffix_decides_the_format(tmp_path, name, start):
    assert cannot_plot(name) is None
    with panels(str(tmp_path / name), 1, [1, 2]) as (panel,):
        panel.plot([1, 2], [1, 2], label="ring")
    assert (tmp_path / name).read_bytes().startswith(start)


def test_the_suffix_of_another_image_format_is_refused():
    assert "the suffix must be one of svg" in cannot_plot("a.bmp")

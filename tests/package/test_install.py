"""pip installs the whole package from every form of the repository, also where its symbolic link is a text file."""

import os
import shutil
import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

pytestmark = [pytest.mark.thorough, pytest.mark.real_start]
# Without a compiler the build skips the optional kernel, which takes most of its time.
ENVIRONMENT = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | {"CC": "false"}
PROGRAM = """
import site, sys
site.addsitedir(sys.argv[1])
from hpcdl import collectives
import hpcdl.collectives.draw.svg, hpcdl.collectives.timing.cost
collectives.verify(collectives.schedule("ring", 3))
"""


def run(*command, cwd):
    done = subprocess.run(command, cwd=cwd, env=ENVIRONMENT, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


@pytest.fixture(scope="module")
def repository(tmp_path_factory):
    pytest.importorskip("setuptools", "70.1", reason="building a wheel needs setuptools 70.1")
    if not shutil.which("git"):
        pytest.skip("git is not installed")
    folder = tmp_path_factory.mktemp("repository")
    for name in "src", "collectives":
        ignored = shutil.ignore_patterns("*.so", "__pycache__", "*.egg-info")
        shutil.copytree(ROOT / name, folder / name, symlinks=True, ignore=ignored)
    for name in "setup.py", "pyproject.toml", "README.md", "LICENSE":
        shutil.copy(ROOT / name, folder)
    for command in "init", "add .", "-c user.name=test -c user.email=test@example.org commit --no-gpg-sign -m test":
        run("git", *command.split(), cwd=folder)
    return folder


@pytest.mark.parametrize(
    ("form", "links"),
    [
        ("zip", True),
        ("editable", False),
        ("sdist", False),
        *(
            pytest.param(*case, marks=pytest.mark.exhaustive)
            for case in [("tar", True), ("git", True), ("editable", True), ("sdist", True), ("wheel", False)]
        ),
    ],
)
@pytest.mark.exhaustive(only=["zip", "editable-False"])
def test_the_installed_package_has_its_algorithms(repository, tmp_path, form, links):
    clone, target = tmp_path / "clone", tmp_path / "target"
    run("git", "clone", "-c", f"core.symlinks={links}", repository, clone, cwd=tmp_path)
    if form in ("zip", "tar"):
        source = [tmp_path / f"hpcdl.{form}"]
        run("git", "archive", "--prefix=hpcdl/", "-o", *source, "HEAD", cwd=clone)
    elif form in ("sdist", "wheel"):
        run(sys.executable, "-c", f"from setuptools import build_meta; build_meta.build_{form}('dist')", cwd=clone)
        source = [*(clone / "dist").iterdir()]
    else:
        source = ["--editable", clone] if form == "editable" else [f"git+{clone.as_uri()}"]
    options = ["--no-index", "--no-deps", "--no-build-isolation", "--no-compile", "--no-cache-dir"]
    run(sys.executable, "-m", "pip", "install", *options, "--target", target, *source, cwd=tmp_path)
    run(sys.executable, "-S", "-c", PROGRAM, target, cwd=tmp_path)  # -S hides the hpcdl under test

"""Give the ranks the configuration of the pytest that starts them."""

from __future__ import annotations

import os
import pickle
import shlex
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from hpcdl.testing.cases import pickled
from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import IMPORT_PATH, INITIAL_PATH

REQUIRED_PLUGINS = ("no:terminal", "no:hpcdl", "no:hpcdl_plugins.pytest_plugin")
"""Plugins that the ranks keep, even if the starting process has disabled or replaced them."""
NOT_FOR_RANKS = ("report_log", "usepdb", "trace", "numprocesses", "maxprocesses", "dist", "tx", "px")
"""Options of which each rank would make something of its own: reports, debuggers, further processes."""
OF_THE_CACHE = ("lf", "failedfirst", "newfirst", "cacheclear", "stepwise", "stepwise_skip", "stepwise_reset")
"""Tests on ranks may use pytest's cache, but only the starting process selects tests by it or clears it."""


def command_line(config: pytest.Config) -> list[str]:
    """Return the arguments that pytest needs before it is configured; `write_options` passes all others."""
    option = config.option
    plugins = [name for name in option.plugins if name not in REQUIRED_PLUGINS]
    for plugin in config.invocation_params.plugins or ():
        if isinstance(plugin, str) or (isinstance(plugin, ModuleType) and plugin.__name__ != "__main__"):
            plugins.append(getattr(plugin, "__name__", str(plugin)))
    words = ["-q", "--color=no", f"--rootdir={config.rootpath}", f"--import-mode={option.importmode}"]
    words += [f"--capture={option.capture}", f"--assert={option.assertmode}"]
    words += [f"--override-ini={each}" for each in (*(option.override_ini or ()), "addopts=")]
    words += [f"--pythonwarnings={each}" for each in option.pythonwarnings or ()]
    # The plugin of hypothesis imports all of it at the end, used or not: a second of each rank.
    if not any(value for name, value in vars(option).items() if name.startswith("hypothesis_")):
        plugins.append("no:hypothesispytest")
    words += [word for name in (*plugins, "no:lfplugin", "no:nfplugin") for word in ("-p", name)]
    words += ["-c", str(config.inipath)] if config.inipath else []
    words += [f"--confcutdir={option.confcutdir}"] if option.confcutdir else []
    words += ["--noconftest"] if option.noconftest else []
    words += ["--disable-plugin-autoload"] if getattr(option, "disable_plugin_autoload", False) else []
    return words


def python_arguments() -> list[str]:
    """Return the interpreter's flags, and what makes coverage measure the ranks too if it measures this process."""
    words = private.interpreter_flags()
    words = [word for word in words if word != "-B" or not os.environ.get("PYTHONDONTWRITEBYTECODE")]
    module = sys.modules.get("coverage")
    if not (measuring := module and module.Coverage.current()):
        return words
    words += ["-m", "coverage", "run", "--parallel-mode", *["--branch"] * bool(measuring.get_option("run:branch"))]
    if measuring.config.config_file:
        words.append(f"--rcfile={os.path.abspath(measuring.config.config_file)}")
    for name in ("source", "omit", "include", "data_file"):
        if value := measuring.get_option(f"run:{name}"):
            words.append(f"--{name.replace('_', '-')}={value if isinstance(value, str) else ','.join(value)}")
    return words


def write_options(config: pytest.Config, folder: Path, size: int, **overrides: Any) -> None:
    """Write the values of all options, and the arguments from which the ranks parse those that cannot be pickled."""
    option = config.option
    if getattr(option, "basetemp", None):  # a folder for each job, since pytest empties it
        overrides["basetemp"] = str(private.new_temporary_folder(config, f"np{size}-"))
    if getattr(option, "xmlpath", None):  # the ranks send what they would write to these files
        overrides["xmlpath"] = os.devnull
    if hasattr(option, "log_file") and (option.log_file or config.getini("log_file")):
        overrides["log_file"] = os.devnull
    values = {}
    for name, value in vars(config.option).items():
        if name not in (*NOT_FOR_RANKS, *OF_THE_CACHE) and not name.startswith(("cov_", "no_cov")):
            values[name] = None if type(value) is object else pickled(value)  # a sentinel's copy would be another one
    values |= {name: pickled(value) for name, value in overrides.items()}
    arguments = [*config.getini("addopts"), *shlex.split(os.environ.get("PYTEST_ADDOPTS", ""))]
    arguments += map(str, config.invocation_params.args)
    (folder / "options").write_bytes(pickle.dumps((values, arguments)))
    (folder / "path").write_bytes(pickle.dumps(import_path(config)))


def import_path(config: pytest.Config) -> list[str]:
    """Return the path with which the ranks start. Their pytest adds the folders of their own tests."""
    folder = config.invocation_params.dir
    initial = [str(folder / each) for each in config.stash.get(INITIAL_PATH, IMPORT_PATH)]
    current = [str(folder / each) for each in sys.path]
    if str(folder) in initial or str(folder) not in current:
        return initial
    # It may have been added for a file that the ranks do not collect, and decides which copy of a package is imported.
    is_first = {*initial}.isdisjoint(current[: current.index(str(folder))])
    return [str(folder), *initial] if is_first else [*initial, str(folder)]


def read_options(config: pytest.Config, folder: Path) -> None:
    """Take over the options that `write_options` has written."""
    values, arguments = pickle.loads((folder / "options").read_bytes())
    parsed = None
    for name, value in values.items():
        try:
            setattr(config.option, name, pickle.loads(value))
        except Exception:  # a function, an open file, or an instance of a class that only the starter has
            parsed = parsed or private.parse_arguments(config, arguments)
            if hasattr(parsed, name):
                setattr(config.option, name, getattr(parsed, name))


def refuse_plugin_objects(config: pytest.Config, item: pytest.Item) -> None:
    """Raise UsageError if the test uses a fixture of an object passed to pytest.main, which no rank has."""
    for plugin in config.invocation_params.plugins or ():
        if isinstance(plugin, str) or (isinstance(plugin, ModuleType) and plugin is not sys.modules["__main__"]):
            continue
        if names := [name for name in getattr(item, "fixturenames", ()) if hasattr(plugin, name)]:
            raise pytest.UsageError(
                f"{item.nodeid} runs on ranks, which cannot get the fixture {names[0]!r} of a plugin object passed to "
                "pytest.main: move it to a conftest.py, or pass the name of its module"
            )

"""Which of pytest's options reach the ranks. A second pytest in this process stands in for a rank."""

from types import ModuleType

import pytest
from testing.projects import collect, write

from hpcdl.testing.options import command_line, read_options, write_options


def test_the_command_line_of_the_ranks_repeats_what_pytest_needs_at_its_start(tmp_path):
    (tmp_path / "root").mkdir()
    (tmp_path / "other.ini").write_text("[pytest]\nranks = 5\naddopts = --junit-prefix=once\n")
    write(tmp_path, by_option="", by_name="")
    words = ["-c", "other.ini", "--rootdir=root", "--import-mode=append", "--capture=sys", "-o", "ranks_timeout=7"]
    words += ["--confcutdir=root", "--noconftest", "--disable-plugin-autoload", "-p", "by_option", "-p", "no:doctest"]
    starter = collect(tmp_path, *words, plugins=["by_name"]).config
    rank = collect(tmp_path, "--assert=rewrite", *command_line(starter)).config
    for name in ("importmode", "capture", "assertmode", "confcutdir", "noconftest", "disable_plugin_autoload"):
        assert getattr(rank.option, name) == getattr(starter.option, name)
    assert (rank.rootpath, rank.inipath) == (tmp_path / "root", tmp_path / "other.ini")
    assert (rank.getini("ranks"), rank.getini("ranks_timeout"), rank.option.junitprefix) == ("5", "7", None)
    loaded = [*filter(rank.pluginmanager.hasplugin, ["by_option", "by_name", "doctest", "lfplugin", "nfplugin"])]
    assert loaded == ["by_option", "by_name"]


def test_ranks_load_the_plugin_modules_and_keep_the_plugins_that_they_need(tmp_path):
    config = collect(tmp_path, plugins=[ModuleType("module"), ModuleType("__main__")]).config
    config.option.plugins = ["no:terminal", "no:hpcdl", "no:hpcdl_plugins.pytest_plugin"]
    config.option.hypothesis_seed, config.option.disable_plugin_autoload = None, False

    def plugins():
        words = command_line(config)
        assert not [word for word in words if "conf" in word.partition("=")[0] or "autoload" in word or word == "-c"]
        return {words[index + 1] for index, word in enumerate(words) if word == "-p"} - {"no:lfplugin", "no:nfplugin"}

    assert plugins() == {"module", "no:hypothesispytest"}
    config.option.hypothesis_seed = "5"
    assert plugins() == {"module"}


@pytest.fixture
def configs(tmp_path):
    """The configurations of a starter and of a rank, in a project with options that cannot be pickled."""
    conftest = """
def pytest_addoption(parser):
    for name in ("--in-ini", "--in-variable", "--in-arguments"):
        parser.addoption(name, type=lambda text: lambda: text)
    parser.addoption("--sentinel", default=object())
"""
    write(tmp_path, conftest=conftest)
    starter = collect(tmp_path, "-o", "addopts=--in-ini=a", "--in-arguments=c").config
    return starter, collect(tmp_path).config


def test_options_that_cannot_be_pickled_are_parsed_again_and_sentinels_stay_the_ranks_own(
    configs, tmp_path, monkeypatch
):
    starter, rank = configs
    monkeypatch.setenv("PYTEST_ADDOPTS", "--in-variable='b b'")
    starter.option.in_variable = starter.option.of_no_parser = lambda: None
    sentinel = rank.option.sentinel
    write_options(starter, tmp_path, 2)
    read_options(rank, tmp_path)
    assert [rank.option.in_ini(), rank.option.in_variable(), rank.option.in_arguments()] == ["a", "b b", "c"]
    assert rank.option.sentinel is sentinel


def test_ranks_get_all_options_but_those_for_reports_debuggers_workers_and_selection_by_the_cache(configs, tmp_path):
    starter, rank = configs
    passed = ["verbose", "maxfail", "keyword", "tbstyle", "coverage_of_mine", "no_header"]
    withheld = "xmlpath log_file report_log usepdb trace numprocesses maxprocesses dist tx px "
    withheld += "cov_source no_cov no_cov_on_fail "
    withheld += "lf failedfirst newfirst cacheclear stepwise stepwise_skip stepwise_reset"
    vars(starter.option).update(dict.fromkeys([*passed, *withheld.split()], "given"))
    write_options(starter, tmp_path, 2)
    read_options(rank, tmp_path)
    assert {name for name, value in vars(rank.option).items() if value == "given"} == {*passed}

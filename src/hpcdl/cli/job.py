"""hpcdl job: print run.sbatch, filled in for this cluster, this Python and optionally a program."""

from __future__ import annotations

import argparse
import io
import math
import os
import re
import shlex
import sys
import unicodedata
from collections.abc import Mapping
from importlib.resources import files
from pathlib import Path

from hpcdl.cli.arguments import count, parse_nodes, quantity, time_limit
from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.cli.start import REQUEUE_HELP
from hpcdl.jobs.slurm import Partition, partitions, refusal_of, usable_cores
from hpcdl.utils.redaction import scrubbed

MEBIBYTES = {"": 1} | {f"{unit}{end}": 1024**power for power, unit in enumerate("MGT") for end in ("", "B", "IB")}
"""The units of sbatch's --mem, which are all powers of 1024."""


def memory(text: str) -> str:
    """Return a size as sbatch takes it: a whole number with its unit."""
    mebibytes = math.ceil(quantity(text.upper(), MEBIBYTES, "size such as 500M or 64G, or 0 for all of a node's"))
    return "0" if not mebibytes else f"{mebibytes}M" if mebibytes % 1024 else f"{mebibytes // 1024}G"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of hpcdl job."""
    parser.description = (
        "Print a SLURM job for any Python program: hpcdl job > run.sbatch, then sbatch run.sbatch my.py. The job uses "
        "this Python and the modules that are loaded now, and fits the partition that sinfo shows."
    )
    option = parser.add_argument
    option("program", nargs="?", type=Path, help="the default program; GPUs are requested if it mentions cuda or cupy")
    option("--nodes", type=parse_nodes, metavar="NxR", help="N nodes of R ranks (default: 2x2, or a rank per GPU)")
    option("--cpus-per-task", type=count, metavar="N", help="cores for each rank (default: its share of a node's)")
    option("--time", type=time_limit, help="the time limit, such as 30min, 12h or 1-12:00:00 (default: 1h)")
    option("--requeue-at-limit", type=count, metavar="N", help=REQUEUE_HELP)
    option("--mem", type=memory, help="memory per node, such as 64G, or 0 for all of it (default: the site's)")
    option(
        "--device", choices=("cpu", "gpu"), help="whether to request GPUs (default: as the program suggests, else cpu)"
    )
    partition = os.environ.get("SBATCH_PARTITION") or None
    option("--partition", default=partition, help="the partition (default: the cluster's default partition)")
    option("--account", help="the account to charge")
    option("--qos", help="the quality of service, if the site requires one")
    option("--constraint", help="the features that the nodes must have, such as gpu")
    parser.set_defaults(more=[])


def uses_gpus(source: str) -> bool:
    """Return whether a program's text mentions CUDA or CuPy."""
    return bool(re.search(r"cuda|(?<![a-z])cupy", source))  # not "occupy"


def sbatch_options(arguments: argparse.Namespace, source: str) -> dict[str, object]:
    """Return the sbatch options for the command line.

    It takes the first partition that matches --partition, --constraint and the device, and raises Refused if that one
    is too small. GPUs are requested by --device, or if the program's text `source` uses them and a partition has some.
    """
    all_partitions = partitions()
    matching = [
        each for each in all_partitions if arguments.partition in (None, each.name) and each.has(arguments.constraint)
    ]
    suggests_gpus = not arguments.device and uses_gpus(source) and any(each.gpus for each in matching)
    gpu = arguments.device == "gpu" or suggests_gpus
    match = next((each for each in matching if each.gpus or not gpu), None)
    if all_partitions and not match:
        available = ", ".join(f"{each.name} ({each.gpus} GPUs a node)" for each in all_partitions)
        raise Refused(f"no partition fits --partition, --constraint and --device: there are {available}")
    # Without an answer from sinfo, assume 2 nodes of 2 CPUs and 1 GPU, and no time limit.
    partition = match or Partition(arguments.partition, 2, 2, 1, math.inf)
    # The number of ranks on each node: by default up to 2 nodes, with a rank per GPU or else up to 2 ranks.
    sizes = arguments.nodes or (partition.gpus if gpu else min(2, partition.cpus),) * min(2, partition.nodes)
    seconds = math.ceil(arguments.time or min(3600, partition.limit_s))
    if len(set(sizes)) > 1:
        raise Refused(f"all nodes of a job must have the same number of ranks: write --nodes {len(sizes)}x{max(sizes)}")
    # Sites such as Perlmutter choose the partition from these two options, and refuse a job that names one.
    site_picks_partition = bool(arguments.constraint or arguments.qos) and not arguments.partition
    if match:
        limit = f"a limit of {match.limit_s / 60:g}min" if match.limit_s < math.inf else "no time limit"
        description = (
            f"partition {match.name} has {match.nodes} nodes of {match.cpus} cores and {match.gpus} GPUs, and {limit}"
        )
        if not site_picks_partition and (len(sizes) > match.nodes or seconds > match.limit_s):
            raise Refused(f"{description}: {len(sizes)} nodes for {seconds / 60:g}min do not fit")
        if sizes[0] > (max_ranks := match.most_gpus if gpu else match.most_cpus):
            node_limit = f"{max_ranks} ranks a node{', a GPU each' * gpu}"
            raise Refused(f"{description}: --nodes can have at most {node_limit}, got {sizes[0]}")
        if sizes[0] * (arguments.cpus_per_task or 1) > match.most_cpus:
            share = f"at most {match.most_cpus // sizes[0]:g} for {sizes[0]} ranks a node"
            raise Refused(f"{description}: --cpus-per-task can be {share}, got {arguments.cpus_per_task}")
    complain(None, description if match else "sinfo shows no partition here, so the sizes are not checked")
    cores, has_threads = usable_cores(partition) if gpu or match else (0, False)
    # The ranks divide a node's cores. In a GPU job each gets one GPU's share, which leaves the others' to other jobs.
    cpus = arguments.cpus_per_task or max(1, cores // max(partition.gpus * gpu, sizes[0]))
    counts_cores = has_threads and sizes[0] * cpus <= cores
    needs_no_name = site_picks_partition or partition.is_default
    # None and False keep the template's line as it is.
    options: dict[str, object] = {
        "account": arguments.account,
        "partition": arguments.partition if needs_no_name else partition.name,
        "qos": arguments.qos,
        "constraint": arguments.constraint,
        "nodes": len(sizes),
        "ntasks-per-node": sizes[0],
        "cpus-per-task": cpus,
        "threads-per-core": counts_cores and 1,  # else --cpus-per-task counts hardware threads
        "mem": arguments.mem,
        "gpus-per-node": gpu and sizes[0],
        "time": f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}",
    }
    if match:
        options = accepted(options, match.name, may_have_fewer_cores=not arguments.cpus_per_task)
    layout = f"--nodes {len(sizes)}x{sizes[0]} (nodes x ranks{', a GPU each' * gpu})"
    complain(None, f"the job has {layout}, --cpus-per-task {options['cpus-per-task']}, {seconds / 60:g}min")
    return options


def accepted(options: dict[str, object], partition: str, *, may_have_fewer_cores: bool) -> dict[str, object]:
    """Return options that sbatch accepts, trying fewer cores and an explicit partition. Warn if there are none.

    `options` are tested with `sbatch --test-only`, and returned unchanged if no variant passes. `partition` is the name
    to try if they leave the partition to the site.
    """
    cores = options["cpus-per-task"]
    assert isinstance(cores, int)
    reason = None
    # Some sites reserve cores without reporting it: Frontier keeps one in eight for the system.
    shares = [8, 7, 4] if may_have_fewer_cores else [8]
    if may_have_fewer_cores and not options["gpus-per-node"]:
        shares.append(0)  # one core, for a partition or QOS that allows only small jobs
    for name in dict.fromkeys((options["partition"], partition)):
        for core_count in dict.fromkeys(max(1, cores * eighths // 8) for eighths in shares):
            tried = options | {"partition": name, "cpus-per-task": core_count}
            words = [f"--{key}={checked(f'--{key}', str(value))}" for key, value in tried.items() if value]
            if (refusal := refusal_of(words)) is None:
                return tried
            reason = reason or refusal
    remedy = "--account, --qos or --constraint" + ", or less --mem" * bool(options["mem"])
    remedy += ", or fewer --cpus-per-task" * (cores > 1)
    complain(None, f"warning: sbatch would refuse this job ({reason}); your site may need {remedy}")
    return options


def checked(label: str, value: str) -> str:
    """Return the value if it fits on one line of a job script. Raise Refused otherwise."""
    if not value or any(unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp") for each in value):
        raise Refused(f"{label} must be one line of text, not empty and without control characters, got {value!r}")
    return value


def sbatch_quote(value: str) -> str:
    """Quote a value for an #SBATCH line. sbatch expands nothing, and reads backslashes inside either kind of quote."""
    if re.fullmatch(r"[\w@%+=:,./-]+", value, re.ASCII):
        return value
    return '"' + re.sub(r'(["\\])', r"\\\1", value) + '"'


def loaded_modules() -> str:
    """Return the loaded modules, as the words that the job passes to `module load`."""
    names = [*filter(None, os.environ.get("LOADEDMODULES", "").split(":"))]
    for name in names:
        if re.search(r"^-|[\s*?[]", checked("a loaded module's name", name)):
            raise Refused(f"the job cannot load the module {name!r}, which has a space, a wildcard or a leading dash")
    return " ".join(names)


def filled(template: str, options: Mapping[str, object], program: Path | None, requeues: int | None = None) -> str:
    """Return the job script: `template` with the sbatch options, this Python, the loaded modules and the program.

    `requeues` is the value of --requeue-at-limit.
    """
    # Each key is a piece of the template, and its value is the replacement.
    changes = {
        "${MODULES-}": f"${{MODULES-{shlex.quote(loaded_modules())}}}",
        "${PYTHON:-python3}": f"${{PYTHON:-{shlex.quote(checked('the path of Python', sys.executable))}}}",
    }
    for name, value in options.items():
        if value or value == "":
            line = f"#SBATCH --{name}={sbatch_quote(checked(f'--{name}', str(value)))}"
            changes[re.findall(rf"#+SBATCH --{name}=\S+ +", template)[0]] = f"{line:33} "
    # After the loop that loads the modules, make the program the default for a job submitted without arguments.
    if program:
        path = checked("the program's path", str(program.resolve()))
        changes["\ndone\n"] = f"\ndone\n[ $# -gt 0 ] || set -- {shlex.quote(path)}\n"
    if requeues:
        changes["-m hpcdl start "] = f"-m hpcdl start --requeue-at-limit {requeues} "
    # Substitute in one pass, so that an inserted value is never mistaken for a placeholder.
    return re.sub("|".join(map(re.escape, changes)), lambda match: changes[match[0]], template)


def run(arguments: argparse.Namespace) -> int:
    """Print the SLURM job script, run.sbatch, filled in for this cluster and the optional program. Return 0."""
    program = arguments.program
    template = files("hpcdl.cli").joinpath("run.sbatch").read_text()
    # `more` holds the words that argparse did not recognise.
    if arguments.more:
        more = [*map(scrubbed, arguments.more)]
        words = shlex.join([str(program), *more]) if program and program.is_file() else "my.py ARGUMENTS"
        raise Refused(
            f"unrecognised argument {shlex.join(more)} (see hpcdl job --help). A program gets its arguments "
            f"when you submit it: hpcdl job > run.sbatch, then sbatch run.sbatch {words}"
        )
    try:
        source = program.read_text(errors="replace") if program else ""
    except OSError as error:
        raise Refused(f"{program}: {error.strerror}") from error
    text = filled(template, sbatch_options(arguments, source), program, arguments.requeue_at_limit)
    if program and "preemption" not in source and not arguments.requeue_at_limit:
        remedy = "if it saves and resumes by itself, add --requeue-at-limit N"
        complain(None, f"{program} does not use hpcdl.preemption(), so it must finish within the time limit; {remedy}")
    if isinstance(sys.stdout, io.TextIOWrapper):  # paths must keep their bytes, whatever the terminal's encoding
        sys.stdout.reconfigure(encoding=sys.getfilesystemencoding())
    print(text, end="")
    return 0

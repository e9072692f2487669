"""The variables with which hpcdl lets MPICH run over libfabric, where UCX would fail, and the wheels' libfabric."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

NETMOD, PROVIDER, INTERFACE = "MPIR_CVAR_CH4_NETMOD", "FI_PROVIDER", "FI_TCP_IFACE"
ADDED = "_HPCDL_FOR_MPI_INIT"
"""The variables that a job has set only for MPI's start, with their values, as JSON."""
FIRST_NODE = "_HPCDL_FIRST_NODE"
"""The address by which a job's first node reaches the others, if each rank is to name its own interface."""
MAPS = Path("/proc/self/maps")

removed_variables: dict[str, str] = {}
"""What `remove_job_variables` has taken out of the environment."""


def mpich_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that select libfabric. What `environ` has chosen stays."""
    netmod = environ.get(NETMOD) or "ofi"
    if netmod.lower() != "ofi":
        return {NETMOD: netmod}
    # MPICH prefers the provider sockets to tcp. It only queues a short message, so a rank may leave a barrier while its
    # peers wait for its next MPI call. Naming tcp instead would exclude a fabric's provider too.
    variables = {NETMOD: netmod, PROVIDER: environ.get(PROVIDER) or "^sockets"}
    if interface := environ.get(INTERFACE) or environ.get("FI_SOCKETS_IFACE"):  # each provider reads only its own
        variables[INTERFACE] = interface
    return variables


def job_variables(environ: Mapping[str, str], first_node: str) -> dict[str, str]:
    """Return what a job adds to `environ` for its ranks. `first_node` is that node's address, or empty."""
    variables = mpich_variables(environ)
    if first_node and PROVIDER in variables and INTERFACE not in variables:
        variables[FIRST_NODE] = first_node
    added = {name: value for name, value in variables.items() if not environ.get(name)}
    return added | {ADDED: json.dumps(added)}


def choose_interface() -> None:
    """Before MPI starts in a job: name the interface that leads to the first node. Each node may call it otherwise.

    The provider tcp would take the one that claims the highest speed, which may be a local bridge such as docker0.
    A wrapper of Python, srun's --export or a site's TaskProlog may have named one since the job began.
    """
    if FIRST_NODE not in os.environ or os.environ.get(INTERFACE):
        return
    from hpcdl.diagnostics.addresses import interface_toward  # it reads the settings, whose errors the doctor explains

    if interface := os.environ.get("FI_SOCKETS_IFACE") or interface_toward(os.environ[FIRST_NODE]):
        os.environ[INTERFACE] = interface
        os.environ[ADDED] = json.dumps(json.loads(os.environ[ADDED]) | {INTERFACE: interface})


def remove_job_variables() -> None:
    """Once MPI has started: leave the environment as the user had it. NCCL's plugin on AWS reads FI_PROVIDER too."""
    for name, value in json.loads(os.environ.pop(ADDED, "{}")).items():
        if os.environ.get(name) == value:  # else the user or the site has set it since
            removed_variables[name] = os.environ.pop(name)


def wheel_library() -> str:
    """Return the path of the libfabric that the wheel of MPICH or Open MPI has loaded here, or an empty string."""
    with suppress(OSError):
        if found := re.search(r"/.*/lib/(mpich|openmpi)/libfabric\.so.*", MAPS.read_text(errors="replace")):
            return found[0]
    return ""


def plugin_advice() -> str:
    """Return what to do if NCCL does not use the cluster's fabric."""
    plugin = "the site's NCCL network plugin (aws-ofi-nccl on Slingshot and EFA)"
    if library := wheel_library():
        # A process loads one library of each name, and MPI comes first.
        cause = f"{plugin} gets the libfabric of pip's MPI ({library}), which supports neither Slingshot nor GPU memory"
        return f"{cause}. Use the site's MPI in place of pip's, and load that plugin"
    return f"load {plugin}"

"""An env.sh that a user has edited for an earlier release, beside today's templates."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from hpcdl.cli.start import job

REMEDY = "If the job sources an env.sh of 0.5.0 or earlier, replace that by today's jobs/env.sh, with your edits"
"""Such a file evaluates the run.sbatch beside it, and so runs `hpcdl start` without arguments."""
SOURCED_BY = r"train|array|allreduce|gpu"
UNEDITED = ("", "PYTHON=${PYTHON:-python3}", "LAUNCH=${LAUNCH:-}")


def warn_of_unused_edits(job_record: str) -> None:
    """Warn if the job is a template that used to source env.sh, and lacks a line that the user has put there."""
    found = re.search(rf"^ *Command=(.*?/(?:{SOURCED_BY})\.sbatch)(?: |$)", job_record, re.MULTILINE)
    if not found:
        return
    script = Path(found[1])
    file = Path(os.environ.get("HPCDL_JOBS") or script.parent, "env.sh")
    with suppress(OSError):
        settings, is_ours, _ = file.read_text(errors="replace").partition("\nhere=$(cd ")
        text = script.read_text(errors="replace")
        lines = [re.sub(r"(^|\s)#.*", "", line).strip() for line in settings.splitlines()]
        edits = [line for line in lines if line not in UNEDITED and line not in text]
        if is_ours and edits:
            job.warn(f"{script.name} no longer reads {file}: copy these lines into it: {'; '.join(edits)}")

"""One-line bugs in `hpcdl start`, each with the tests that should notice."""

from planted.faults import Fault

# fmt: off
JOBS = [Fault(*row) for row in [
    ("a cancelled job is requeued",
     "cli/start/outcome.py", "jobs/test_outcome",
     "requeue=(is_asked or bool(requests)) and not is_cancelled",
     "requeue=is_asked or bool(requests)"),
    ("a job that has lost ranks succeeds",
     "cli/start/outcome.py", "jobs/test_outcome",
     "if failures or lost or (",
     "if failures or ("),
    ("a killed launcher's status is lost",
     "cli/start/supervisor.py", "jobs/test_start",
     "else 128 - process.returncode",
     "else 0"),
    ("a job that SLURM is ending is requeued",
     "cli/start/ranks.py", "jobs/test_start",
     "if outcome.requeue and job.is_ending():",
     "if False:"),
    ("an extended limit is missed",
     "cli/start/job.py", "jobs/test_start",
     "            time.sleep(due - time.monotonic())\n            self.read()\n",
     "            time.sleep(due - time.monotonic())\n"),
    ("SQUEUE_* filters our question",
     "cli/start/job.py", "jobs/test_start",
     ' if not name.startswith("SQUEUE_")',
     ""),
    ("a busy controller is tried once",
     "cli/start/job.py", "jobs/test_start",
     "if not re.search(BUSY, done.stderr, re.IGNORECASE):",
     "if True:"),
    ("a failure is kept from the launcher",
     "cli/start/report.py", "jobs/test_report",
     "if not self.has_failed and len(report.ends) < len(report.started):",
     "if len(report.ends) < len(report.started):"),
]]
# fmt: on

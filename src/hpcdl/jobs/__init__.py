"""A SLURM job: starting its ranks, asking them to stop, and queueing it again.

`start.py` is what hpcdl start does. `choice.py` chooses the launcher, `ranks.py` runs it and collects the ranks'
report, `outcome.py` judges that, `requeue.py` queues the job again, and `closing.py` ends the log. `job.py` knows the
time limit. Only this process knows of every request to stop: `idle_step.py` tells it of SLURM's signals to the ranks.

`job_report.py` and `reporter.py` are the ranks' side. `slurm.py` asks the cluster what a new job may have.
"""

"""Run the sums of gpu.sbatch, for job files of earlier releases that name this file."""

import runpy

runpy.run_module("hpcdl.cli.gpu_example", run_name="__main__")

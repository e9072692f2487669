"""hpcdl simulate for P100s, with NVLink in nodes of 8 and 100 Gbit/s between them.

python benchmarks/scaling.py --model resnet50 --gpus 8,64,256,2048 --nodes-of 8 --batch 32
python benchmarks/scaling.py --headline
"""

import argparse
import sys

from hpcdl.cli.main import main as hpcdl
from hpcdl.simulate.headline import P100

LINKS = "--latency 5us --bandwidth 10GB/s --node-bandwidth 30GB/s --sum-rate 100GB/s --first-bucket 25MiB"


def main() -> int:
    """Pass the options on, after those that describe this cluster."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--headline", action="store_true", help="published trainings beside their predictions")
    what.add_argument("--model", help="a name or a file of layers; other options are those of hpcdl simulate")
    parser.add_argument("--nodes-of", default="8", metavar="N", help="GPUs of a node (%(default)s)")
    options, more = parser.parse_known_args()
    if options.headline:
        return hpcdl(["simulate", "--headline"])
    speed = ["--speed", str(P100[options.model][0])] if options.model in P100 else []
    cluster = ["--gpus", "8,64,256,2048", "--gpus-per-node", options.nodes_of, *LINKS.split()]
    return hpcdl(["simulate", "--model", options.model, *speed, *cluster, *more])


if __name__ == "__main__":
    sys.exit(main())

"""Published training runs: what was reported, what is assumed about them, and what is predicted from that."""

from __future__ import annotations

from typing import NamedTuple

from hpcdl.collectives import Link
from hpcdl.simulate.architectures import MODELS
from hpcdl.simulate.training import MIB, Fusion, on_nodes, quickest, train_step

IMAGES = 1_281_167
"""The training images of ImageNet-1k."""


def cable(gbits: float, alpha: float = 5e-6) -> Link:
    """Between nodes: four fifths of the line's rate, adding at 100 GB/s."""
    return Link(alpha, 8e-9 / (0.8 * gbits), 1e-11)


NVLINK_P100 = Link(5e-6, 1 / 30e9, 1e-11)
NVLINK_V100 = Link(5e-6, 1 / 60e9, 1e-11)
PCIE = Link(5e-6, 1 / 10e9, 1e-11)

P100 = {
    "resnet50": (195, "TensorFlow's benchmarks of May 2017, batch 32"),
    "alexnet": (2987, "TensorFlow's benchmarks of May 2017, batch 512"),
    "vgg16": (154, "TensorFlow's benchmarks of May 2017, batch 64"),
}
"""Samples a second of one alone, and who says so."""

SPEEDS = P100 | {"resnet50": (219, "TensorFlow's benchmarks of May 2017, batch 64")}
"""The speeds that hpcdl simulate --model assumes."""


class Run(NamedTuple):
    """A published training; the last three figures are the publication's, unless `assumed` names them."""

    who: str
    source: str
    model: str
    devices: int
    device: str
    node: int
    batch: int  # of one device
    single_device_speed: tuple[float, str]  # samples a second of one device, and who says so
    intra_node: Link
    inter_node: Link
    assumed: str
    itemsize: int = 4  # bytes of a number on the wire
    epochs: int = 0
    minutes: float = 0
    images: float = 0  # a second, of all devices
    efficiency: float = 0
    against: int = 1  # devices


RUNS = (
    Run("TensorFlow, one DGX-1", "TensorFlow performance guide, benchmarks", "alexnet", 8, "P100", 8, 512,
        P100["alexnet"], NVLINK_P100, cable(100), "NVLink at 30 GB/s", images=17822, efficiency=17822 / (8 * 2987)),
    Run("TensorFlow, one DGX-1", "TensorFlow performance guide, benchmarks", "vgg16", 8, "P100", 8, 64,
        P100["vgg16"], NVLINK_P100, cable(100), "NVLink at 30 GB/s", images=1081, efficiency=1081 / (8 * 154)),
    Run("Horovod", "Horovod's documentation, 512-GPU benchmark: 128 servers, 25 Gbit/s RoCE", "vgg16", 512, "P100", 4,
        64, P100["vgg16"], PCIE, cable(25), "PCIe inside", efficiency=0.68),
    Run("Goyal et al. 2017", "arXiv 1706.02677", "resnet50", 256, "P100", 8, 32,
        (138, "29 h for 90 epochs on 8, says arXiv 1807.11205"), NVLINK_P100, cable(50, 20e-6),
        "50 Gbit/s Ethernet, servers of 8", epochs=90, minutes=60, efficiency=0.9, against=8),
    Run("Cho et al. 2017 (PowerAI DDL)", "arXiv 1708.02188", "resnet50", 256, "P100", 4, 32, P100["resnet50"],
        NVLINK_P100, cable(100), "100 Gbit/s InfiniBand, batch 32, their efficiency",
        epochs=90, minutes=50, efficiency=0.95),
    Run("Akiba et al. 2017 (ChainerMN)", "arXiv 1710.11351", "resnet50", 128, "P100", 8, 32, P100["resnet50"],
        PCIE, cable(56), "56 Gbit/s InfiniBand, PCIe inside, 8 a node", efficiency=0.9),
    Run("Akiba et al. 2017", "arXiv 1711.04325", "resnet50", 1024, "P100", 8, 32, P100["resnet50"], PCIE, cable(112),
        "two lines of 56 Gbit/s, 16 bits on the wire, PCIe inside, their efficiency",
        itemsize=2, epochs=90, minutes=15, efficiency=0.8),
    Run("You et al. 2017", "arXiv 1709.05011", "resnet50", 2048, "KNL", 1, 16, (55, "assumed"), cable(100), cable(100),
        "100 Gbit/s Omni-Path, batch 32,768", epochs=90, minutes=20),
    Run("You et al. 2017", "arXiv 1709.05011", "alexnet", 1024, "CPU", 1, 32, (250, "assumed"), cable(100), cable(100),
        "100 Gbit/s Omni-Path, batch 32,768", epochs=100, minutes=11),
    Run("Jia et al. 2018", "arXiv 1807.11205", "resnet50", 2048, "P40", 8, 32, (160, "assumed"), PCIE, cable(100),
        "100 Gbit/s Ethernet with RDMA, 8 a node, 16 bits on the wire, their efficiency",
        itemsize=2, epochs=90, minutes=6.6, efficiency=0.879),
    Run("Jia et al. 2018", "arXiv 1807.11205", "alexnet", 1024, "P40", 8, 64, (2200, "assumed"), PCIE, cable(100),
        "100 Gbit/s Ethernet with RDMA, 8 a node, 16 bits on the wire", itemsize=2, epochs=95, minutes=4),
    Run("Mikami et al. 2018", "arXiv 1811.05233", "resnet50", 3456, "V100", 64, 16, (700, "assumed"),
        cable(50), cable(64 * 50),
        "3456 devices, a torus of 54 x 64; two lines of 100 Gbit/s for 4 devices; 64 of them stand for a node; 16 bits",
        itemsize=2, epochs=90, minutes=122 / 60),
    Run("Ying et al. 2018", "arXiv 1811.06992", "resnet50", 1024, "TPU v3", 32, 32, (1100, "assumed"),
        Link(2e-6, 1 / 60e9, 1e-11), Link(2e-6, 1 / (32 * 60e9), 1e-11),
        "a torus of 32 x 32, 60 GB/s a line; 32 devices stand for a node; 16 bits",
        itemsize=2, epochs=90, minutes=2.2, images=1.05e6),
    Run("Yamazaki et al. 2019", "arXiv 1903.12650", "resnet50", 2048, "V100", 4, 40, (1000, "assumed"), NVLINK_V100,
        cable(200), "two lines of 100 Gbit/s, 16 bits on the wire, their efficiency",
        itemsize=2, epochs=90, minutes=74.7 / 60, images=1.73e6, efficiency=0.77),
)  # fmt: skip


def predict(run: Run) -> tuple[float, float, float]:
    """Return the minutes, images a second and efficiency, with buckets of 25 MiB and the quickest all-reduce."""
    model = MODELS[run.model]()
    fusion = Fusion(run.itemsize, 25 * MIB, 25 * MIB)

    def seconds(devices: int) -> float:
        where = on_nodes(devices, run.node), run.intra_node, run.inter_node
        return train_step(
            model, run.batch, run.single_device_speed[0], lambda nbytes: quickest(nbytes, *where)[0], fusion
        ).step

    step_s = seconds(run.devices)
    images = run.devices * run.batch / step_s
    return run.epochs * IMAGES / images / 60, images, seconds(run.against) / step_s

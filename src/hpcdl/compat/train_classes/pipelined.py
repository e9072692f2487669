"""Training a model whose layers lie on several ranks, with several such models side by side."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from torch import nn

from hpcdl.compat.train_classes.trainer import Trainer
from hpcdl.torch.pipeline.stages import Mesh, Pipeline
from hpcdl.train.config import PipelineConfig
from hpcdl.train.strategies.sync import SyncStrategy
from hpcdl.train.task.definition import Task

if TYPE_CHECKING:
    from mpi4py import MPI


class Pipelined(Trainer):
    """Synchronous SGD over replicas that are each a pipeline of stages. A step equals one rank's on the whole batch.

    The model must be an `nn.Sequential`, and the loss must call it once. The attribute `model` is this rank's stage.

    - `stages`: the number of pipeline stages.
    - `split`: the number of ranks among which each linear layer is split.
    - `pipeline_schedule`: 1f1b or gpipe.
    - `algorithm`: the all-reduce algorithm; by default, auto.
    - `bucket_cap_mb`, `overlap`, `shard`: as in `PipelineConfig`.
    """

    strategy: SyncStrategy

    def __init__(
        self,
        task: Task,
        comm: MPI.Intracomm | None = None,
        model: nn.Module | None = None,
        /,
        *,
        stages: int = 2,
        split: int = 1,
        pipeline_schedule: str = "1f1b",
        algorithm: str | None = None,
        bucket_cap_mb: float = 25.0,
        overlap: str | bool = "auto",
        shard: str | None = None,
        batch_size: int | None = None,
        micro_batch: int | None = None,
        **options: Any,
    ) -> None:
        mode = PipelineConfig(
            stages=stages,
            split=split,
            pipeline_schedule=pipeline_schedule,
            algorithm=algorithm,
            bucket_cap_mb=bucket_cap_mb,
            overlap=overlap,
            shard=shard,
        )
        super().__init__(task, comm, model, mode=mode, batch_size=batch_size, micro_batch=micro_batch, **options)

    @property
    def mesh(self) -> Mesh:
        """This rank's coordinates among the replicas, stages and tensor-parallel ranks."""
        mesh: Mesh = self.strategy.mesh
        return mesh

    @property
    def pipeline(self) -> Pipeline:
        """The `Pipeline` that runs this rank's stage."""
        pipeline: Pipeline = self.strategy.pipeline
        return pipeline

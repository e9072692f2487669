"""States of release 8368694, in terms of today's."""

from __future__ import annotations

from torch import Tensor, nn


def centre_by_name(vectors: list[Tensor], model: nn.Module) -> dict[str, Tensor]:
    """Cut ElasticAveraging's centre, one flat vector for each dtype and device, into the trained parameters.

    Raise ValueError if the vectors are of another model.
    """
    groups: dict[object, dict[str, Tensor]] = {}
    for name, each in model.named_parameters():
        if each.requires_grad:
            groups.setdefault((each.dtype, each.device), {})[name] = each
    saved = [len(vector) for vector in vectors]
    lengths = [[each.numel() for each in group.values()] for group in groups.values()]
    if saved != (ours := [*map(sum, lengths)]):
        raise ValueError(
            f"the saved centre has {saved} elements, the model's trained parameters have {ours}: "
            "load it into the same model, with the same layers frozen"
        )
    return {
        name: piece.view(each.shape)
        for vector, group, cuts in zip(vectors, groups.values(), lengths, strict=True)
        for (name, each), piece in zip(group.items(), vector.split(cuts), strict=True)  # type: ignore[no-untyped-call]
    }

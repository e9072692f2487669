"""Whatever `predict` returns for the batches is joined by sample."""

from collections import namedtuple
from dataclasses import dataclass

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch.nn.utils.rnn import pack_sequence, pad_sequence  # noqa: E402

from hpcdl.train.evaluation.metrics import WholeSetMetrics  # noqa: E402
from hpcdl.train.evaluation.predictions import join_predictions, on_host  # noqa: E402

ROWS = [torch.arange(1, length + 1) for length in (1, 3, 2, 5, 4, 2, 1)]
Pair = namedtuple("Pair", "first second")


@dataclass(frozen=True)
class Output:
    first: object
    second: object


def whole(predict, size=3):
    batches = [ROWS[start : start + size] for start in range(0, len(ROWS), size)]
    return join_predictions([on_host((predict(batch),)) for batch in batches], [*map(len, batches)])[0]


def lengths(rows):
    return torch.tensor([*map(len, rows)])


def test_containers_are_joined_field_by_field():
    expected = lengths(ROWS).tolist()
    for size in (1, 2, 3, 7):
        found = whole(lambda rows: {"a": {"b": lengths(rows)}, "c": [*map(len, rows)], "d": None}, size)
        assert (found["a"]["b"].tolist(), found["c"], found["d"]) == (expected, expected, None)
        for kind in (Pair, Output):
            found = whole(lambda rows, kind=kind: kind(lengths(rows), lengths(rows).numpy()), size)
            assert type(found) is kind and found.first.tolist() == found.second.tolist() == expected
        assert [each.tolist() for each in whole(lambda rows: (lengths(rows), lengths(rows)), size)] == [expected] * 2
    assert [each.tolist() for each in whole(lambda rows: [lengths(rows), lengths(rows)], 2)] == [expected] * 2


def test_items_of_samples_stay_items():
    assert whole(lambda rows: tuple(str(len(row)) for row in rows)) == [str(len(row)) for row in ROWS]
    assert whole(lambda rows: [{"n": len(row)} for row in rows]) == [{"n": len(row)} for row in ROWS]
    for predict in (list, tuple, lambda rows: pack_sequence(rows, enforce_sorted=False)):
        assert [each.tolist() for each in whole(predict)] == [each.tolist() for each in ROWS]
    assert whole(lambda rows: lengths(rows).squeeze()).equal(lengths(ROWS))  # the last batch has one sample


def test_sequences_are_padded_as_the_task_pads_them():
    for value, dtype in ((-100, torch.int64), (0, torch.int64), (-1, torch.float32), (0, torch.bool), (9, torch.uint8)):
        for side in ("right", "left") if value != -100 else ("right",):

            def padded(rows, value=value, dtype=dtype, side=side):
                return pad_sequence([each.to(dtype) for each in rows], True, value, side)

            assert whole(padded).equal(padded(ROWS)), (value, side)
            assert np.array_equal(whole(lambda rows, padded=padded: padded(rows).numpy()), padded(ROWS).numpy())


def test_a_mask_is_padded_with_zeros_beside_labels_that_are_ignored():
    def predict(rows):
        labels = pad_sequence(rows, True, -100)
        return Pair(labels, (labels != -100).long())

    assert all(map(torch.equal, whole(predict), predict(ROWS)))


def test_without_any_padding_labels_are_ignored_and_floats_alone_become_a_list():
    scores, labels = whole(lambda rows: Pair(rows[0][None, :, None].float(), rows[0][None]), 1)
    assert labels.equal(pad_sequence(ROWS, True, -100)) and scores.squeeze(2).equal(pad_sequence(ROWS, True).float())
    assert [each.tolist() for each in whole(lambda rows: rows[0][None].float(), 1)] == [each.tolist() for each in ROWS]


def test_metrics_get_their_arguments_from_a_tuple_a_list_or_a_dict():
    one, two = torch.ones(3), torch.full((3,), 2.0)
    for output in ((one, two), [one, two], {"labels": two, "scores": one}):
        metrics = WholeSetMetrics(lambda scores, labels: {"sum": (labels - scores).sum()})
        metrics.update(output, 3)
        metrics.update(output, 3)
        assert metrics.compute() == {"sum": 6}


def test_batches_with_other_keys_are_refused():
    with pytest.raises(ValueError, match=r"same keys for all batches, got \['3'\] and \['1'\]"):
        whole(lambda rows: {str(len(rows)): lengths(rows)})

"""TensorBoard's log has the events that tensorboardX's own writer gives it, and a full disk ends no run."""

import resource
import struct

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
tensorboardX = pytest.importorskip("tensorboardX", reason="tensorboardX is not installed")

from tensorboardX.proto.event_pb2 import Event, SessionLog  # noqa: E402
from tensorboardX.record_writer import RecordWriter  # noqa: E402

from hpcdl.train import Callback, Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
TASK = Task("rows", lambda: torch.nn.Linear(4, 4), (X, X.argmax(1)))


def config(**options):
    return from_options({"batch_size": 8, "device": "cpu", "log_every": 1, **options})


def read_events(file, scratch):
    """Return a file's events, and require that tensorboardX frames them alike."""
    data, events, writer = file.read_bytes(), [], RecordWriter(str(scratch))
    while data:
        (length,) = struct.unpack("<Q", data[:8])
        writer.write(data[12 : 12 + length])
        events.append(Event.FromString(data[12 : 12 + length]))
        data = data[16 + length :]
    writer.close()
    assert scratch.read_bytes() == file.read_bytes()
    return events


@pytest.mark.thorough
def test_a_resumed_run_starts_a_file_that_supersedes_later_steps(comm, folder, tmp_path):
    for epochs in (2, 3):
        result = fit(TASK, config(epochs=epochs, log_dir=folder, checkpoint=folder / "saved", resume=True), comm)
    if comm.rank == 0:
        first, second = (read_events(file, tmp_path / "copy") for file in sorted(folder.glob("events.out.tfevents.*")))
        assert first[0].file_version == second[0].file_version == "brain.Event:2"
        assert (second[1].step, second[1].session_log.status) == (3, SessionLog.START)
        scalars = {
            (value.tag, each.step): value.simple_value for each in first + second for value in each.summary.value
        }
        losses = [scalars["epoch/loss", step] for step in (1, 2, 3)]
        assert losses == pytest.approx([figures.loss for figures in result.history])


def test_the_log_can_be_read_while_the_run_trains(comm, folder, tmp_path):
    steps = []

    class Reader(Callback):
        def on_end(self, run, result):
            (file,) = folder.glob("events.out.tfevents.*")
            steps.extend(event.step for event in read_events(file, tmp_path / "copy"))

    fit(TASK, config(epochs=2, log_dir=folder), comm, callbacks=[Reader()] if comm.rank == 0 else [Callback()])
    assert comm.rank or {1, 2} <= {*steps}


@pytest.mark.thorough
@pytest.mark.parametrize("event", ["on_setup", "on_step"])
def test_a_full_disk_gets_one_warning_and_the_run_saves_once_there_is_room(comm, folder, monkeypatch, event):
    limits, messages = resource.getrlimit(resource.RLIMIT_FSIZE), []
    monkeypatch.setattr("hpcdl.utils.logs.logger.warning", lambda text, *values: messages.append(text % values))

    class Quota(Callback):
        def fill(self, run, *arguments):
            resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))

        def on_end(self, run, result):
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            run.save(folder / "saved")

    setattr(Quota, event, Quota.fill)
    try:
        result = fit(TASK, config(epochs=20, log_dir=folder), comm, callbacks=[Quota()])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert result.status == 0 and len(result.history) == 20
    assert messages == [f"{folder}/log.jsonl ends here: File too large"] * (comm.rank == 0)

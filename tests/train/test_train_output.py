"""What --output writes loads with safetensors alone, and costs the user no file."""

import os
import random
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

from torch import nn  # noqa: E402

from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.train.export import safetensors  # noqa: E402
from hpcdl.train.export.output import OutputError, Streamed, check_output, save_output  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def awkward(seed=0):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Embedding(7, 4), nn.Conv2d(2, 3, 2), nn.BatchNorm1d(4), nn.Linear(4, 7))
    model[3].weight = model[0].weight
    model[1].to(memory_format=torch.channels_last)
    model.module = nn.Linear(2, 2)  # no wrapper, whatever its name
    model.register_buffer("view", torch.randn(5, 6)[1::2].t())
    return model


def assert_loads(folder, expected):
    fresh = awkward(1)
    fresh.load_state_dict(load_file(folder / "model.safetensors"))
    torch.testing.assert_close(fresh.state_dict(), expected.state_dict(), rtol=0, atol=0)


def visible(folder):
    return sorted(
        each.name for each in folder.iterdir() if each.name not in (".hpcdl-output.json", ".hpcdl-training.json")
    )


class Pretrained(nn.Linear):
    def __init__(self, **files):
        super().__init__(1, 1)
        self.files = files

    def save_pretrained(self, directory):
        for name, text in self.files.items():
            with open(os.path.join(directory, name), "w") as file:
                file.write(text)


def test_tied_and_strided_weights_load_strictly(comm, folder):
    model = awkward()
    save_output(folder / "a" / "b", DistributedDataParallel(model, comm), comm=comm)
    assert_loads(folder / "a" / "b", model)
    assert visible(folder / "a" / "b") == ["model.safetensors"]


@pytest.mark.thorough  # importing torch's compiler takes seconds
@pytest.mark.filterwarnings("ignore")
def test_wrappers_leave_no_trace_in_the_names(comm, folder):
    model = awkward()
    model[2], model[3] = torch.compile(model[2], backend="eager"), nn.DataParallel(model[3])
    model.module = DistributedDataParallel(model.module, comm)
    save_output(folder, torch.compile(model, backend="eager"), comm=comm)
    assert_loads(folder, awkward())


def test_any_dtype_shape_and_layout_comes_back(comm, tmp_path, monkeypatch):
    monkeypatch.setattr(safetensors, "CHUNK_BYTES", 40)
    draw, state = random.Random(0), {}
    for number in range(200):
        shape = [draw.choice([0, 1, 1, 3, 4, 9]) for _ in range(draw.randrange(4))]
        tensor = (torch.rand(shape) * 9).to(getattr(torch, draw.choice([*safetensors.DTYPES])))
        tensor = tensor.permute(draw.sample(range(len(shape)), len(shape)))
        state[f'é"{number}'] = draw.choice([tensor, tensor.expand(2, *tensor.shape), tensor[None][..., ::2]])
    safetensors.write_safetensors(tmp_path / "all", state, reversed(state.items()))
    loaded = load_file(tmp_path / "all")
    assert loaded.keys() == state.keys()
    for name, each in state.items():
        assert (loaded[name].dtype, loaded[name].shape) == (each.dtype, each.shape)
        assert loaded[name].tolist() == each.tolist()


def test_a_gathered_state_replaces_the_models_own(comm, folder):
    model = awkward()
    with torch.device("meta"):
        empty = awkward()

    def stream():
        for name, each in model.state_dict().items():
            yield name, comm.bcast(each, 1)

    save_output(folder / "streamed", empty, comm=comm, state=Streamed(empty.state_dict(), stream()))
    assert_loads(folder / "streamed", model)
    with pytest.raises(OutputError, match=r"cannot save the model in .*view, torch\.float32"):
        save_output(folder / "streamed", empty, comm=comm, state=Streamed(empty.double().state_dict(), stream()))
    assert_loads(folder / "streamed", model)
    assert visible(folder / "streamed") == ["model.safetensors"]


def test_only_files_of_an_earlier_output_are_replaced(comm, folder):
    def texts():
        found = {name: (folder / name).read_text() for name in visible(folder)}
        comm.Barrier()
        return found

    users = {"README.md": "mine", "notes": "mine"}
    for name in [*users, "config"] if comm.rank == 0 else ():
        (folder / name).write_text("mine")
    save_output(folder, Pretrained(config="1", adapter="1", edited="1", **{"README.md": "card"}), comm=comm)
    assert texts() == users | {"config.bak": "mine", "config": "1", "adapter": "1", "edited": "1"}
    if comm.rank == 0:
        (folder / "edited").write_text("mine")
    task = SimpleNamespace(save=lambda directory: (directory / "tokenizer").write_text("2"))
    save_output(folder, Pretrained(config="2"), task, comm=comm)
    assert texts() == users | {"config.bak": "mine", "config": "2", "edited": "mine", "tokenizer": "2"}


def test_older_weights_that_from_pretrained_would_prefer_are_renamed(comm, folder):
    for name in ("adapter_config.json", "model.safetensors", "pytorch_model.bin") if comm.rank == 0 else ():
        (folder / name).write_text("older")
    save_output(folder, Pretrained(**{"model.safetensors.index.json": "new"}), comm=comm)
    older = {"adapter_config.json.bak", "model.safetensors.bak", "pytorch_model.bin"}
    assert {*visible(folder)} == older | {"model.safetensors.index.json"}


def test_a_failing_hook_does_not_lose_the_model(comm, folder):
    with pytest.raises(OutputError, match=r"is saved in .* save\(\) failed: ZeroDivisionError"):
        save_output(folder, awkward(), SimpleNamespace(save=lambda _: 1 / 0), comm=comm)
    assert_loads(folder, awkward())


def test_what_cannot_be_saved_is_refused_at_the_start(comm, folder):
    class Extra(nn.Module):
        def get_extra_state(self):
            return {}

    (folder / "file").touch()
    for directory, model, reason in (
        (folder / "file", None, "must be a folder"),
        (folder / "file" / "below", None, "cannot write to the output folder .*: Not a directory"),
        ("", None, "empty string"),
        (folder, Extra(), "_extra_state of the model's state dict is a dict"),
    ):
        with pytest.raises(OutputError, match=reason):
            check_output(directory, comm, model)
    check_output(folder / "new", comm, awkward())
    assert not [*(folder / "new").iterdir()]

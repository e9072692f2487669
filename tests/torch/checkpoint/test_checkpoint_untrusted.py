"""No file of somebody else's checkpoint can run code, or make the loader read outside the checkpoint."""

import io
import os
import pickle

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.checkpoint import CheckpointError, files, load_checkpoint, save_checkpoint  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough]
nn = torch.nn


class Sign:
    """Unpickling it makes an empty directory."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


def saved_bytes(value):
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


def replace(comm, path, name, content):
    """Replace a file, with a manifest to match."""
    comm.Barrier()
    if comm.rank == 0:
        manifest = files.read_manifest(path)
        (path / name).parent.mkdir(exist_ok=True)
        manifest["files"][name] = files.write(path / name, lambda file: file.write(content))
        files.write_manifest(path, manifest)
    comm.Barrier()


def sharded():
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    return fully_shard(nn.Linear(2, 4))


def test_a_meta_tensor_does_not_make_a_plain_model_run_the_index(comm, folder):
    torch.manual_seed(0)
    path, sign = save_checkpoint(folder, model=nn.Linear(2, 2), comm=comm), folder / "executed"
    content = torch.load(path / "model.pt", weights_only=True)
    content["model"]["bias"] = content["model"]["bias"].to("meta")
    replace(comm, path, "model.pt", saved_bytes(content))
    replace(comm, path, "sharded/.metadata", pickle.dumps(Sign(sign)))
    with pytest.raises(CheckpointError, match=r"\.metadata is not an index .* refers to posix\.mkdir"):
        load_checkpoint(folder, model=nn.Linear(2, 2), comm=comm)
    assert not sign.exists()


def test_no_file_of_a_sharded_model_runs_code(comm, folder, world):
    from torch.distributed.checkpoint.metadata import BytesStorageMetadata

    path, sign = save_checkpoint(folder / "saved", model=sharded(), comm=comm), folder / "executed"
    index, code = (path / "sharded/.metadata").read_bytes(), saved_bytes(Sign(sign))
    as_object, in_shard, outside = (pickle.loads(index) for _ in range(3))
    as_object.state_dict_metadata["model.bias"] = BytesStorageMetadata()
    for each in (*as_object.storage_data.values(), *in_shard.storage_data.values()):
        each.relative_path, each.offset, each.length = "code", 0, len(code)
    for each in outside.storage_data.values():
        each.relative_path = f"../sharded/{each.relative_path}"
    replace(comm, path, "sharded/code", code)
    cases = [("sharded/.metadata", pickle.dumps(each)) for each in (Sign(sign), as_object, in_shard, outside)]
    cases += [(name, code) for name in ("model.pt", "rank-0.pt", "ranks.pt")]
    cases += [("ranks.pt", saved_bytes({1: torch.frombuffer(bytearray(code), dtype=torch.uint8)}))]
    for name, content in cases:
        original = (path / name).read_bytes()
        replace(comm, path, name, content)
        with pytest.raises(CheckpointError):
            load_checkpoint(path, model=sharded(), comm=comm)
        assert not sign.exists(), name
        replace(comm, path, name, original)
    assert load_checkpoint(path, model=sharded(), comm=comm)


def test_an_index_with_enums_pickled_by_name_loads(comm, folder, world, monkeypatch):
    from torch.distributed.checkpoint.metadata import _MEM_FORMAT_ENCODING

    monkeypatch.setattr(_MEM_FORMAT_ENCODING, "__reduce_ex__", lambda self, _: (getattr, (type(self), self.name)))
    path = save_checkpoint(folder / "saved", model=sharded(), comm=comm)
    assert b"getattr" in (path / "sharded/.metadata").read_bytes()
    assert load_checkpoint(path, model=sharded(), comm=comm)


def test_a_manifest_lists_only_regular_files_of_its_checkpoint(comm, folder):
    torch.manual_seed(0)
    model = nn.Linear(2, 2)
    for name, words in (("../pipe", "does not list"), ("shard-0.bin", "not a regular file")):
        path = save_checkpoint(folder, model=model, comm=comm)
        if comm.rank == 0:
            os.mkfifo(path / name)
            manifest = files.read_manifest(path)
            files.write_manifest(path, manifest | {"files": manifest["files"] | {name: {"bytes": 0, "sha256": ""}}})
        with pytest.raises(CheckpointError, match=words):
            load_checkpoint(path, model=model, comm=comm)

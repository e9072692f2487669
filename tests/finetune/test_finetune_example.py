"""examples/tasks/finetune.py trains distilgpt2 as a plain loop does, and its output loads without hpcdl.

These tests download the model, and need transformers and peft.
"""

import re
import subprocess
import sys
from dataclasses import replace
from functools import partial

import pytest
from limits import HANG_S
from pages import ROOT

for package in ("torch", "transformers", "peft"):
    pytest.importorskip(package, reason=f"{package} is not installed")

import torch  # noqa: E402
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Recipe, fit, read  # noqa: E402
from hpcdl.train.config import SameResultConfig, SyncConfig, TrainConfig  # noqa: E402

pytestmark = [pytest.mark.thorough]

EXAMPLE, MODEL = ROOT / "examples" / "tasks" / "finetune.py", "distilbert/distilgpt2"
LINES = [
    "The ranks add up their gradients, and each takes the same step as all the others do.",
    "Yes.",
    "Grüße aus Köln, 你好!",
    "A ring sends every block once around.",
    "No <|endoftext|> here.",
    "Padding counts for nothing, however long the longest line of the batch may be.",
]


def samples_of(file, **options):
    task = read(EXAMPLE, {"data": str(file), **options})
    labels = task.train(task.train.indices)["labels"]
    return [row[row != -100].tolist() for row in labels]


@pytest.mark.ranks(2)  # as the others: a start of its own would import Transformers again
@pytest.mark.exhaustive
def test_a_text_is_the_same_however_it_was_saved(comm, tmp_path):
    file, tokenizer = tmp_path / "my text.txt", AutoTokenizer.from_pretrained(MODEL)
    spaced = "\r\n\r\n \t\r\n".join(LINES)
    for content in (
        "\n".join(LINES).encode(),
        spaced.encode("utf-8-sig"),
        spaced.encode("utf-16"),
        "\r".join(LINES).encode("utf-16-be"),
    ):
        file.write_bytes(content)
        samples = samples_of(file)
        assert [tokenizer.decode(each[:-1]) for each in samples] == LINES
        assert [each.index(tokenizer.eos_token_id) for each in samples] == [len(each) - 1 for each in samples]

    file.write_text(long := " ".join(map(str, range(900))))  # more tokens than the model has positions
    blocks = samples_of(file, block_size=100)
    assert max(map(len, blocks)) == 100
    assert tokenizer.decode([blocks[0][0], *(token for each in blocks for token in each[1:])][:-1]) == long
    file.write_bytes(b"one\r\n\r\ntwo")
    assert [tokenizer.decode(each[:-1]) for each in samples_of(file, pack=True)] == ["one\n\ntwo"]

    for content, options, reason in (
        (b"\xef\xbb\xbf \r\n", {}, "has no text"),
        ("Köln".encode("cp1252"), {}, "is not UTF-8"),
        (b"text", {"block_size": 1025}, "from 2 to 1024"),
    ):
        file.write_bytes(content)
        with pytest.raises(DataError, match=reason):
            samples_of(file, **options)


class Recorder(torch.optim.SGD):
    """Takes no step, and measures how far the gradient is from the expected one."""

    def __init__(self, parameters, expected, errors):
        super().__init__(parameters, lr=1.0)
        self.expected, self.errors = expected, errors

    def step(self, closure=None):
        pairs = zip(self.param_groups[0]["params"], self.expected, strict=True)
        error = sum(float((each.grad - expected).square().sum()) for each, expected in pairs)
        self.errors.append((error / sum(float(each.square().sum()) for each in self.expected)) ** 0.5)


def without_dropout(is_pretrained):
    """The model, or a small one of its kind with random weights."""
    options = {"attn_pdrop": 0.0, "embd_pdrop": 0.0, "resid_pdrop": 0.0}
    if is_pretrained:
        return AutoModelForCausalLM.from_pretrained(MODEL, **options).train()
    torch.manual_seed(0)
    config = AutoConfig.from_pretrained(MODEL, n_layer=2, n_embd=24, **options)
    return AutoModelForCausalLM.from_config(config).train()


@pytest.mark.ranks(2)
def test_the_gradient_of_a_padded_batch_is_a_plain_loops(comm, tmp_path):
    assert_plain_gradient(comm, tmp_path, False)


def assert_plain_gradient(comm, tmp_path, is_pretrained):
    tokenizer = AutoTokenizer.from_pretrained(MODEL, pad_token="<|endoftext|>")
    lines = [each for each in LINES if "<|" not in each]
    batch = tokenizer([each + tokenizer.eos_token for each in lines], padding=True, return_tensors="pt")
    make = partial(without_dropout, is_pretrained)
    model = make()
    model(**batch, labels=batch.input_ids.masked_fill(batch.attention_mask == 0, -100)).loss.backward()
    expected, errors = [each.grad for each in model.parameters()], []
    del model

    (tmp_path / "text").write_text("\n".join(lines), "utf-8")
    task = read(EXAMPLE, {"data": str(tmp_path / "text")})
    task = replace(task, make=make, optimizer=lambda parameters: Recorder(parameters, expected, errors))
    for mode in SyncConfig(), SameResultConfig():
        config = TrainConfig(mode=mode, micro_batch=2, device="cpu", recipe=Recipe(max_steps=1))
        assert fit(task, config, comm).status == 0
    print(f"{comm.size} ranks: {errors[0]:.2e} off, with --same-result {errors[1]:.2e}")
    assert len(errors) == 2 and max(errors) < 1e-4


@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("model", ["small", "pretrained"])
@pytest.mark.exhaustive
def test_it_is_so_on_other_numbers_of_ranks(comm, tmp_path, model):
    assert_plain_gradient(comm, tmp_path, model == "pretrained")


CHECK = """
import sys

assert "hpcdl.train" not in sys.modules  # torch itself imports the backend's entry point
line = tokenizer(sys.argv[1], return_tensors="pt").input_ids
pretrained = AutoModelForCausalLM.from_pretrained(sys.argv[2])
print(model(line, labels=line).loss.item() / pretrained(line, labels=line).loss.item())
"""


@pytest.mark.exhaustive
@pytest.mark.ranks(2)
def test_the_output_generates_text_without_hpcdl(comm, folder, command):
    """The second run writes into the first one's folder: the adapter must not be loaded instead of the new model."""
    page = (ROOT / "docs" / "trainer" / "fine-tuning.md").read_text("utf-8")
    program, prompt = re.search(r"```python\n(.*?)```.*?the prompt is `(.*?)`", page, re.DOTALL).groups()
    program = re.sub("prompt = .*", f"prompt = {prompt}", program) + CHECK
    if comm.rank == 0:
        (folder / "my.txt").write_bytes("\r\n\r\n".join(LINES[:2] * 10).encode("utf-16"))
    comm.Barrier()
    for options, weights in ((["--lora", 4], "adapter_model.safetensors"), ([], "model.safetensors")):
        files = ["--data", folder / "my.txt", "--output", folder / "tuned"]
        done = command("train", EXAMPLE, *files, "--batch-size", 4, "--max-steps", 3, *options)
        assert done.returncode == 0, done.stderr
        assert [each.name for each in (folder / "tuned").glob("*.safetensors")] == [weights]
        loaded = None
        if comm.rank == 0:
            words = [sys.executable, "-c", program, LINES[0], MODEL]
            loaded = subprocess.run(words, cwd=folder, capture_output=True, text=True, timeout=HANG_S)
        loaded = comm.bcast(loaded)
        assert loaded.returncode == 0, loaded.stderr
        assert len(loaded.stdout.split()) > 1 and float(loaded.stdout.split()[-1]) < 0.98

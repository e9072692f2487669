"""The commands on a tuned model: where it stops, its evaluation, its adapter, and the dtype of its frozen weights."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

for package in ("torch", "transformers", "peft", "datasets"):
    pytest.importorskip(package, reason=f"{package} is not installed")

import torch  # noqa: E402
from safetensors.torch import load_file  # noqa: E402
from transformers import AutoModelForCausalLM  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.tasks import finetune  # noqa: E402
from hpcdl.torch.checkpoint.files import MODEL_FILE  # noqa: E402

pytestmark = pytest.mark.thorough

TEMPLATE = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
QUESTION = "Where do I put large files?"


def chat(question, answer, **more):
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}], **more}


@pytest.fixture
def prepare(comm, folder, saved_model, monkeypatch):
    """Save a base model whose end-of-text token is not its template's, and files of records, and go there."""
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", folder / "cache")
    monkeypatch.chdir(folder)

    def prepare(dtype=torch.float32, **files):
        if comm.rank == 0:
            for seed, name in enumerate(("base", "other")):
                saved_model(folder / name, TEMPLATE, dtype, seed)
            for name, rows in files.items():
                (folder / f"{name}.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))
        comm.Barrier()
        return ["finetune", "--model", folder / "base"]

    return prepare


def succeeded(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def loss_of(done):
    return float(re.search(r"test_loss +(\S+)", succeeded(done).stdout)[1])


@pytest.mark.ranks(2)
@pytest.mark.parametrize("adapter", [[], ["--lora", 8, "--lora-targets", "all-linear,lm_head"]], ids=["all", "lora"])
@pytest.mark.exhaustive
def test_a_tuned_base_model_stops_and_its_predictions_are_its_answers(adapter, prepare, command, folder):
    held = [chat(QUESTION, "Elsewhere."), chat("Hm?", "No."), chat(QUESTION, "In /scratch.")]
    task = [*prepare(train=[chat(QUESTION, "In /scratch.")] * 8, held=held), *adapter]
    schedule = "--lr", 0.003, "--max-steps", 200  # at 0.01 the adapter may diverge, depending on the CPU's rounding
    done = succeeded(command("train", *task, "--data", "train.jsonl", *schedule, "--output", "tuned"))
    assert done.stderr.count("answers end with <|im_end|>") == 1
    page = (ROOT / "docs" / "trainer" / "fine-tuning.md").read_text("utf-8")
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], reader := {})
    assert reader["tokenizer"].decode(reader["tokens"][0]).endswith("assistant\nIn /scratch.<|im_end|>")

    words = ["evaluate", *task, "--from", "tuned", "--validation", "held.jsonl", "--predictions", "own.jsonl"]
    for more, answer in ([], "In /scratch."), (["--max-new-tokens", 2], "In"):
        succeeded(command(*words, *more))
        rows = [*map(json.loads, (folder / "own.jsonl").read_text().splitlines())]
        assert [each["expected"] for each in rows] == ["Elsewhere.", "No.", "In /scratch."]
        assert rows[0]["prompt"] == f"<|im_start|>user\n{QUESTION}<|im_end|>\n<|im_start|>assistant\n"
        assert [(each["answer"], each["stopped"]) for each in rows[::2]] == [(answer, not more)] * 2


@pytest.mark.ranks(2)
@pytest.mark.exhaustive
def test_a_validation_file_is_scored_whole_and_on_the_adapters_base(prepare, command, folder):
    train, held = (
        [{"text": f"{name} text {n}"} for n in range(count)] for name, count in (("train", 40), ("held", 19))
    )
    task = [*prepare(train=train, held=held), "--lora", 4, "--lora-alpha", 32, "--lora-targets", "q_proj, v_proj"]
    words = ["--data", "train.jsonl", "--validation", "held.jsonl", "--lr", 0.01, "--checkpoint", "saved", "--resume"]
    assert "40 training and 19 test" in succeeded(command("train", *task, *words, "--max-steps", 1, "--show", 1)).stdout
    assert "resuming" in succeeded(command("train", *task, *words, "--max-steps", 3, "--output", "tuned")).stderr
    config = json.loads((folder / "tuned" / "adapter_config.json").read_text())
    assert (config["lora_alpha"], sorted(config["target_modules"])) == (32, ["q_proj", "v_proj"])

    batch = finetune.pad([*finetune.data("held.jsonl", str(folder / "base"))[0].dataset])
    expected = AutoModelForCausalLM.from_pretrained("tuned")(**batch).loss.item()
    for source, option in ("tuned", "--validation"), ("saved", "--validation"), ("tuned", "--data"):
        done = command("evaluate", task[0], "--from", source, option, "held.jsonl", "--predictions", "own.jsonl")
        assert loss_of(done) == pytest.approx(expected, 1e-5) and "19 test" in done.stdout
        assert "warning" not in done.stderr
    first = json.loads((folder / "own.jsonl").read_text().splitlines()[0])
    assert (first["prompt"], first["expected"]) == ("held t", "ext 0")

    for words, cause in (
        (["--model", folder / "other", "--validation", "held.jsonl"], "base model .*/base, .*/other: .*--allow data"),
        (["--data", "train.jsonl"], "trained with --validation held.jsonl"),  # its end was trained on
        (["--lora-alpha", 8, "--validation", "held.jsonl", "--allow", "data"], "lora_alpha 32, the task's 8"),
    ):
        done = command("evaluate", task[0], "--from", "tuned", *words)
        assert done.returncode == 2 and re.search(cause, done.stderr), done.stderr
    untuned = AutoModelForCausalLM.from_pretrained(folder / "base")(**batch).loss.item()
    assert loss_of(command("evaluate", *task[:3], "--validation", "held.jsonl")) == pytest.approx(untuned, 1e-5)


def test_wrong_options_of_the_adapter_are_refused(saved_model, tmp_path):
    model = saved_model(tmp_path, TEMPLATE)
    for options, cause in (
        ({"lora_alpha": 16}, "--lora-alpha requires an adapter"),
        ({"lora_targets": "q_proj"}, "--lora-targets requires an adapter"),
        ({"frozen_dtype": "bfloat16"}, "--frozen-dtype requires an adapter"),
        ({"lora": 2, "lora_alpha": 0}, "must be a positive number"),
        ({"lora": 2, "lora_targets": "q_proj,c_attn"}, "no layer 'c_attn', but .*k_proj"),
        ({"lora": 2, "frozen_dtype": "int4"}, "must be float32, bfloat16 or float16"),
    ):
        with pytest.raises(DataError, match=cause):
            finetune.model(model, **options)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("stored", "precision", "held"),
    [
        ("bfloat16", "bf16", "bfloat16"),
        ("float16", "bf16", "bfloat16"),
        ("bfloat16", "fp32", "float32"),
        ("float32", "bf16", "float32"),
    ],
)
@pytest.mark.exhaustive
def test_frozen_weights_keep_their_16_bits_under_a_16_bit_precision(stored, precision, held, prepare, command, folder):
    task = [*prepare(getattr(torch, stored), train=[chat("a", "b")] * 20), "--lora", 4, "--data", "train.jsonl"]
    weights = load_file(folder / "base" / "model.safetensors")
    words = ["train", *task, "--precision", precision, "--checkpoint", "saved", "--resume", "--max-steps"]
    succeeded(command(*words, 1))
    assert "resuming" in succeeded(command(*words, 2, "--output", "tuned")).stderr
    saved = torch.load(max(folder.glob(f"saved/*/{MODEL_FILE}")))["model"]
    frozen = {re.sub(r"base_model\.model\.|base_layer\.", "", k): v for k, v in saved.items() if "lora_" not in k}
    torch.testing.assert_close(frozen, {k: v.to(getattr(torch, held)) for k, v in weights.items()}, rtol=0, atol=0)
    assert {each.dtype for each in load_file(folder / "tuned" / "adapter_model.safetensors").values()} == {
        torch.float32
    }
    # In the other precision, a checkpoint's weights have another dtype than the model's.
    other = ["evaluate", *task, "--precision", "fp32" if precision == "bf16" else "bf16", "--from"]
    assert loss_of(command(*other, "saved")) == pytest.approx(loss_of(command(*other, "tuned")), 1e-3)


PEAK = """
import gc, re, sys
from hpcdl.tasks import finetune

def peak():
    return int(re.search(r"VmHWM:\\s+(\\d+)", open("/proc/self/status").read())[1]) * 1024

finetune.model(sys.argv[1], 4, frozen_dtype="float16")  # imports what the others need
before = peak()
for dtype in ("bfloat16", "float16"):
    [each.data.view(-1)[::512].sum() for each in finetune.model(sys.argv[2], 4, frozen_dtype=dtype).parameters()]
    gc.collect()
print(peak() - before)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.real_start
@pytest.mark.exhaustive
def test_loading_takes_little_more_memory_than_the_file(saved_model, tmp_path):
    small, large = (saved_model(tmp_path / str(each), TEMPLATE, torch.bfloat16, width=each) for each in (32, 2560))
    before = (tmp_path / "2560" / "model.safetensors").read_bytes()
    peak = int(subprocess.check_output([sys.executable, "-c", PEAK, small, large], timeout=HANG_S))
    assert 0.8 < peak / len(before) < 1.2
    assert (tmp_path / "2560" / "model.safetensors").read_bytes() == before


@pytest.mark.ranks(2)
def test_a_run_of_the_last_release_resumes_to_its_own_numbers(comm, prepare, command, folder):
    """That release held frozen weights in float32, ignored `system`, and took a call that the template drops."""
    if subprocess.run(["git", "cat-file", "-e", "73688df"], cwd=ROOT).returncode:
        pytest.skip("the git history lacks 73688df")
    calling = chat("Call", None)
    calling["messages"][1]["tool_calls"] = [{"function": {"name": "f", "arguments": "{}"}}]
    task = prepare(torch.bfloat16, train=[calling, *(chat(f"{n}?", f"{n}!", system="Be brief.") for n in range(23))])
    words = ["train", *map(str, task), "--data", "train.jsonl", "--lora", "4", "--precision", "bf16", "--same-result"]
    words += ["--micro-batch", "4", "--checkpoint", "saved", "--checkpoint-every", "1", "--keep-checkpoints", "9"]
    done = None
    if comm.rank == 0:
        subprocess.run(f"git -C '{ROOT}' archive 73688df src collectives | tar -x", shell=True, check=True)
        env = {name: each for name, each in os.environ.items() if not re.match("PMI|OMPI_|PRTE_|HYDRA|MPI", name)}
        paths = os.pathsep.join(filter(None, [str(folder / "src"), env.get("PYTHONPATH")]))
        env |= {"PYTHONPATH": paths, "HF_DATASETS_CACHE": str(folder / "cache")}
        program = [sys.executable, "-m", "hpcdl", *words, "--max-steps", "3", "--output", "released"]
        done = subprocess.run(program, env=env, capture_output=True, text=True, timeout=HANG_S)
        for each in sorted(folder.glob("saved/checkpoint-*"))[1:]:
            shutil.rmtree(each)
    succeeded(comm.bcast(done))
    assert "--lora-alpha" in command(*words, "--resume", "--lora-alpha", 1).stderr
    for steps in (2, 3):  # the second time from a checkpoint of today's
        done = succeeded(command(*words, "--resume", "--max-steps", steps, "--output", "tuned"))
        assert f"step {steps - 1}" in done.stderr and "an earlier version began this run" in done.stderr
    ours, theirs = (load_file(folder / name / "adapter_model.safetensors") for name in ("tuned", "released"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)

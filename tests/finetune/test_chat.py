"""hpcdl train finetune reads records as people save them, and trains on the tokens that TRL trains on."""

import csv
import gzip
import io
import json
import re
import sys
from pathlib import Path

import pytest
from pages import ROOT

for package in ("torch", "transformers", "peft", "datasets"):
    pytest.importorskip(package, reason=f"{package} is not installed")

import datasets  # noqa: E402
import torch  # noqa: E402
from transformers import AutoModelForCausalLM, AutoTokenizer  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.tasks import answers, finetune, legacy_encoding  # noqa: E402
from hpcdl.train import Task, read  # noqa: E402

pytestmark = pytest.mark.thorough


def turns(*texts, system=None):
    roles = ("user", "assistant")
    first = [{"role": "system", "content": system}] if system else []
    return first + [{"role": roles[at % 2], "content": text} for at, text in enumerate(texts)]


PAIRS = [
    ("What is 3 + 4?", "007"),
    ('Say "hi", twice; then stop', "Grüße,\n\n你好 🙂"),
    ("The sky is ", "blue."),
    ("Sodium?", "NA"),
    ("When?", " 2024-01-02"),
]
CHATS = [
    *(turns(*each) for each in PAIRS),
    turns("Yes", "Yes", "Yes?", "\nYes ", "And?", "No.", system="Say Yes."),
    turns("One", "Two", "Nobody answers this."),
]
KINDS = {
    "messages": [{"messages": each} for each in CHATS],
    "strings": [{"prompt": prompt, "completion": answer} for prompt, answer in PAIRS],
    "conversations": [{"prompt": each[:-1], "completion": each[-1:]} for each in CHATS[:-1]],
    "text": [{"text": "".join(each)} for each in PAIRS] + [{"text": "<|im_start|>user\nHi<|im_end|>"}],
}


def jsonl(rows, **options):
    return "".join(json.dumps(each, **options) + "\n" for each in rows)


def table(rows, **options):
    csv.writer(text := io.StringIO(), **options).writerows(rows)
    return text.getvalue()


@pytest.fixture
def load(tiny, tmp_path):
    """Save a file, and return the tokens and the labels of each training sample."""

    def load(content, name="my data.jsonl", **options):
        if content is not None:
            (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
        train, _ = finetune.data(str(tmp_path / name), **{"model": tiny} | options)
        batches = [finetune.pad([train.dataset[at]]) for at in range(len(train.dataset))]
        return [(each["input_ids"][0].tolist(), each["labels"][0].tolist()) for each in batches]

    return load


@pytest.mark.parametrize(("kind", "size"), [*((kind, 128) for kind in KINDS), ("messages", 36)])
@pytest.mark.exhaustive(only=["conversations", "strings", "36", "text"])
def test_tokens_and_masks_are_those_of_trl(kind, size, load, tiny, tmp_path):
    trl = pytest.importorskip("trl")
    options = {"max_length": size, "assistant_only_loss": kind == "messages", "use_cpu": True, "bf16": False}
    theirs = trl.SFTTrainer(
        AutoModelForCausalLM.from_pretrained(tiny),
        trl.SFTConfig(str(tmp_path), report_to=[], **options),
        train_dataset=datasets.Dataset.from_list(KINDS[kind]),
        processing_class=finetune.tokenizer(tiny),
    ).train_dataset
    assert load(jsonl(KINDS[kind]), block_size=size) == [(each["input_ids"], each["labels"]) for each in theirs]
    assert (len(theirs) < len(KINDS[kind])) == (size == 36)


@pytest.mark.parametrize("name", ["qwen2_5", "llama3", "gemma", "mistral", "phi3", "qwen3"])
def test_the_answers_are_found_in_other_templates(name, tiny):
    """Qwen3 and Phi-3 write the last turn in another way than the others."""
    folder = Path(pytest.importorskip("trl").__file__).with_name("chat_templates")
    tokenizer, chat = finetune.tokenizer(tiny), turns("Say one", "one", "user", "assistant", "More", "Three.")

    def render(messages, **options):
        template = (folder / f"{name}.jinja").read_text("utf-8")
        return tokenizer.apply_chat_template(messages, chat_template=template, tokenize=False, **options)

    whole = render(chat)
    found = [whole[start:end] for start, end in legacy_encoding.answer_spans(render, chat, [1, 3, 5], whole)]
    end = {"llama3": "<|eot_id|>", "gemma": "<end_of_turn>", "phi3": "<|end|>"}.get(name, "<|im_end|>")
    for text, answer in zip(found, chat[1::2], strict=True):
        said, ended, _ = text.rpartition("</think>")[2].partition(end)
        assert ended and said.strip() == answer["content"] and "More" not in text


def test_a_template_that_marks_its_answers_and_weights_are_honoured(tiny):
    tokenizer, chat = AutoTokenizer.from_pretrained(tiny), turns("a", "first", "b", "second")

    def trained(messages):
        found = answers._encode_conversation(tokenizer, [], answers.messages_of(messages), {}, lambda problem: None)
        return tokenizer.decode([token for token, is_trained in zip(*found, strict=True) if is_trained])

    assert trained([chat[0], chat[1] | {"weight": 0}, *chat[2:]]) == "second<|im_end|>\n"
    assert trained(chat[1:]) == "first<|im_end|>\nsecond<|im_end|>\n"
    tokenizer.chat_template = (
        "{% for m in messages %}{% generation %}{{ m.content }}{% endgeneration %}\n{{ '\n' }}{% endfor %}"
    )
    assert trained(chat) == "afirstbsecond\n<|im_end|>"


def test_conversations_are_the_same_however_they_were_saved(load, tmp_path):
    rows, names = KINDS["messages"], {"user": "human", "assistant": "gpt", "system": "system"}
    expected = load(jsonl(rows))
    shared = [{"conversations": [{"from": names[m["role"]], "value": m["content"]} for m in each]} for each in CHATS]
    parts = [[m | {"content": [{"type": "text", "text": m["content"]}]} for m in each] for each in CHATS]
    dataset = datasets.Dataset.from_list(rows)
    dataset.to_parquet(tmp_path / "a.parquet"), dataset.to_csv(tmp_path / "b.csv"), dataset.save_to_disk(tmp_path / "c")
    for name, content in {
        "windows.jsonl": jsonl(rows, ensure_ascii=False).replace("\n", "\r\n\r\n").encode("utf-16"),
        "packed.JSONL.gz": gzip.compress(jsonl(rows).encode("utf-8-sig")),
        "no suffix": json.dumps(rows, indent=2),
        "one line.json": json.dumps(rows),
        "indented.jsonl": jsonl(rows, indent=1),
        "wrapped.json": json.dumps({"version": 1, "data": rows}, indent=1),
        "sharegpt.json": json.dumps(shared),
        "parts.jsonl": jsonl({"id": at or "x", "Messages": each} for at, each in enumerate(parts)),
        "json.csv": table([["messages"], *([json.dumps(each)] for each in CHATS)]),
        "pandas.csv": table([["", "messages"], *enumerate(CHATS)]),
        **dict.fromkeys(("a.parquet", "b.csv", "c")),
    }.items():
        assert load(content, name) == expected, name


def test_tables_are_the_same_however_they_were_saved(load, notes):
    expected, rows = load(jsonl(KINDS["strings"])), [("prompt", "completion"), *PAIRS]
    assert "--chat puts them in the chat template" in notes.text
    for name, content in {
        "excel.csv": ("sep=;\r\n" + table(rows, delimiter=";") + ";\r\n").encode("utf-8-sig"),
        "unicode text.txt": table(rows, delimiter="\t").encode("utf-16"),
        "titled.csv": "My questions,,\n\n" + table([("id", "Prompt ", "COMPLETION"), *((1, *each) for each in PAIRS)]),
        "joined.csv": table(rows[:3]) + table(rows[:1] + rows[3:], quoting=csv.QUOTE_ALL),
    }.items():
        assert load(content, name) == expected, name
    named = table([("a", "q"), *(each[::-1] for each in PAIRS)])
    assert load(named, "named.csv", column="q,a") == expected
    assert load(None, "named.csv", column="q,a", chat=True) == load(jsonl(KINDS["messages"][:5]))
    assert load(None, "named.csv", column="q") == load("\n".join(each[0] for each in PAIRS), "lines.txt")


GOOD = jsonl(KINDS["messages"][:1]) + "\n"
BAD = [
    ("a.jsonl", GOOD + '{"messages": [\n' + GOOD * 2, {}, "line 3: not valid JSON"),
    ("a.jsonl", GOOD + '{"messages": "hi', {}, "line 3: not valid JSON"),
    ("a.jsonl", GOOD + '{"text": "a"}', {}, "line 3: it has no messages"),
    ("a.jsonl", GOOD + '{"messages": null}', {}, "line 3: expected a list of messages"),
    ("a.jsonl", GOOD + "7", {}, "line 3: a record must be an object"),
    ("a.jsonl", GOOD + jsonl([{"messages": turns("a")}]), {}, "line 3: no message is an answer"),
    ("a.jsonl", GOOD + jsonl([{"messages": turns("a", " ")}]), {}, "line 3: message 2 is an empty answer"),
    ("a.jsonl", GOOD + jsonl([{"messages": turns("a", None)}]), {}, "line 3: the content of message 2 must be"),
    ("a.jsonl", GOOD + jsonl([{"messages": turns("a", "\ud83d")}]), {}, "line 3: .* half a character"),
    ("a.jsonl", GOOD + GOOD.replace("assistant", "asistant"), {}, "line 3: the role of message 2 .* 'asistant'"),
    ("a.json", json.dumps([{"text": "a"}] * 3 + [{"text": {}}], indent=1), {}, "line 11, record 4: text must be"),
    ("a.json", '[{"text": "a"},\n', {}, "ends inside its array"),
    ("a.jsonl", '{"q": "a", "r": "b"}', {}, "line 1: expected messages.* 'q', 'r'.* --column"),
    ("a.jsonl", "\n", {}, "nothing to train on"),
    ("a.jsonl", GOOD, {"block_size": 8}, "no answer within --block-size 8"),
    ("a.jsonl", GOOD, {"pack": True}, "--pack requires a text"),
    ("a.jsonl", GOOD, {"column": "x"}, "--column x is not among the columns 'messages'"),
    ("a.jsonl", GOOD, {"model": "distilbert/distilgpt2"}, "needs a chat template.* --model"),
    ("a.csv", 'prompt,completion\n"a\nb",c\nd,e,f\n', {}, "line 4: it has 3 cells"),
    ("a.csv", 'prompt,completion\na,b\nc,"d\ne,f\n', {}, "line 3: not valid CSV"),
    ("a.csv", "prompt,completion\na,b\nc,\n", {}, "line 3: completion is empty"),
    ("a.csv", "text\na\nKöln\n".encode("cp1252"), {}, "not UTF-8: line 3"),
    ("a.csv", "q;r\na;b\n", {}, "got the columns 'q', 'r'"),
    ("a.txt", "a", {"chat": True}, "--chat requires records"),
    ("a.parquet", "a", {}, "cannot be read as a Parquet file"),
    ("missing.txt", None, {}, "No such file"),
]


def test_a_bad_record_is_named_by_its_line(load):
    for name, content, options, reason in BAD:
        with pytest.raises(DataError, match=reason) as caught:
            load(content, name, **options)
        assert name in str(caught.value) and "\n" not in str(caught.value)


def test_the_cache_is_used_for_the_same_content_alone_and_keeps_its_notes(load, notes, monkeypatch):
    content = jsonl(KINDS["messages"])
    expected = load(content, block_size=36)
    assert load(content.replace("Sodium", "Salt"), block_size=36) != expected != load(content)
    notes.clear()
    monkeypatch.setattr(answers, "encode", None)
    assert load(content, "moved.jsonl", block_size=36) == expected
    assert re.search(r"of 7 records have no answer within --block-size 36, and are left out, first line \d", notes.text)
    assert "are cut off at --block-size 36" in notes.text


def test_checkpoints_know_a_text_as_they_did_when_it_was_a_list(tiny, tmp_path, token_cache, monkeypatch):
    """Release b33d3a6 held the samples in memory, and needed neither datasets nor a cache that it could write."""
    lines = [f"Line {number} " * (number % 50 + 1) for number in range(1100)]
    (file := tmp_path / "my.txt").write_text("\n".join(lines))
    samples = [block for each in finetune.tokenize(lines, tiny) for block in finetune.blocks(each, 128)]
    split = len(samples) - len(samples) // 20
    expected = Task("t", object, samples[:split], samples[split:], path=file).described["data"]

    def found():
        task = read(ROOT / "examples" / "tasks" / "finetune.py", {"data": str(file), "model": tiny})
        return task.described["data"], isinstance(task.train.dataset, list)

    token_cache.touch()
    assert found() == (expected, True)
    token_cache.unlink()
    assert found() == (expected, False)
    monkeypatch.setitem(sys.modules, "datasets", None)
    assert found() == (expected, True)


@pytest.mark.ranks(2)
def test_a_chat_file_is_trained_as_by_a_plain_loop_and_the_result_answers(comm, folder, command, tiny, monkeypatch):
    tiny, file = comm.bcast(tiny), folder / "chats.jsonl"
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", folder / "cache")
    if comm.rank == 0:
        file.write_text(jsonl(KINDS["messages"]))
        (folder / "bad.jsonl").write_text(GOOD + "{")
    comm.Barrier()
    done = command("train", "finetune", "--model", tiny, "--data", folder / "bad.jsonl")
    assert done.returncode == 2 and done.stderr.count("bad.jsonl, line 3: not valid JSON") == 1
    assert "Traceback" not in done.stderr

    words = ["--model", tiny, "--data", file, "--block-size", 200, "--micro-batch", 3, "--output", folder / "tuned"]
    done = command("train", "finetune", *words, "--max-steps", 2, "--optimizer", "sgd", "--lr", 0.5, "--momentum", 0)
    assert done.returncode == 0, done.stderr
    plain, batch = finetune.model(tiny), finetune.pad([*finetune.data(str(file), tiny)[0].dataset])
    for _ in range(2):
        plain.zero_grad()
        plain(**batch).loss.backward()
        torch.optim.SGD(plain.parameters(), lr=0.5).step()
    monkeypatch.chdir(folder)
    page = (ROOT / "docs" / "trainer" / "fine-tuning.md").read_text("utf-8")
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], reader := {})
    torch.testing.assert_close(reader["model"].state_dict(), plain.state_dict())
    assert reader["tokenizer"].chat_template == finetune.tokenizer(tiny).chat_template


def test_a_prompt_whose_last_token_merges_with_its_completion_gets_a_note(tiny, tmp_path, notes):
    pairs = ("Answer:", " yes"), ("Answer: ", "yes")
    file = tmp_path / "data.jsonl"
    file.write_text("".join(json.dumps({"prompt": prompt, "completion": text}) + "\n" for prompt, text in pairs))
    finetune.data(str(file), tiny, validation=str(file))
    assert "1 of 2 records have a prompt whose last token merges" in notes.text and "move spaces" in notes.text

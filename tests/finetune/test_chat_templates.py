"""Whatever a record holds is trained as the chat template writes it, or a note or a refusal says what is not."""

import json
import random
import re
from collections import Counter
from itertools import groupby
from pathlib import Path

import pytest

for package in ("torch", "transformers", "datasets"):
    pytest.importorskip(package, reason=f"{package} is not installed")

import datasets  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.tasks import answers, finetune  # noqa: E402
from hpcdl.tasks.records import Record  # noqa: E402

pytestmark = pytest.mark.thorough

PROMPT = "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
PLAIN = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}" + PROMPT
CALLS = "{% for c in m.tool_calls or [] %}<call>{{ c.function.name }} {{ c.function.arguments | tojson }}</call>"
CALLS += "{% endfor %}"
TOOLS = "{{ tools | tojson if tools }}" + PLAIN.replace("<|im_end|>", CALLS + "<|im_end|>")


def user(text):
    return {"role": "user", "content": text}


def answer(text, **more):
    return {"role": "assistant", "content": text, **more}


def call(name, arguments):
    return {"id": "abcdefghi", "type": "function", "function": {"name": name, "arguments": arguments}}


def tool(name, key):
    schema = {"type": "object", "properties": {key: {"type": "string", "description": "Which"}}, "required": [key]}
    return {"type": "function", "function": {"name": name, "description": "Does it", "parameters": schema}}


def with_call(arguments, name="lookup", key="city"):
    result = {"role": "tool", "name": name, "tool_call_id": "abcdefghi", "content": "Q-result"}
    messages = [user("Q-one"), answer("", tool_calls=[call(name, arguments)]), result, answer("A-two")]
    return {"messages": messages, "tools": [tool(name, key)]}


def encoded(tokenizer, fields):
    """Return a record's text, its stretches with a loss, and the notes."""
    found = answers.encode(Record("", ("messages",), (fields["messages"],), fields), tokenizer, False)
    runs = groupby(zip(*found.answered, strict=True), lambda pair: pair[1])
    taught = [tokenizer.decode([token for token, _ in run]) for is_trained, run in runs if is_trained]
    return tokenizer.decode(found.answered.tokens), taught, " ".join(found.troubles)


# ---- the templates of real models ------------------------------------------------------------------------------------

KINDS = {
    "plain": {"messages": [user("Q-one"), answer("A-one")]},
    "turns": {"messages": [user("Q-one"), answer("A-one"), user("Q-two"), answer("A-two")]},
    "system": {"messages": [{"role": "system", "content": "Q-system"}, user("Q-one"), answer("A-one")]},
    "tool": with_call({"city": "A-one"}),
}
END = r"<\|(im_end|eot_id|eot|end|return|call|user|observation|END_OF_TURN_TOKEN|content_model_end_sampling)\|>"
END += r"|<EOS>|</s>|<end_of_(turn|utterance)>|<turn\|>|<\|tool_response>|</assistant>|<\uff5cend.of.sentence\uff5c>"
ROLE = r"<\|im_start\|>|<\|start_header_id\|>|<start_of_turn>|<\|assistant\|>|<assistant>|<\|start\|>|\[/?INST\]"


def tokenizers_texts(tokenizer, fields):
    """Yield what the tokenizer makes of a record with arguments as objects or text, and content in any form."""
    as_text = json.loads(json.dumps(fields).replace('{"city": "A-one"}', json.dumps('{"city": "A-one"}')))
    for record in fields, as_text:
        parts = [each | {"content": [{"type": "text", "text": each["content"]}]} for each in record["messages"]]
        nulls = [each | {"content": each["content"] or None} for each in record["messages"]]
        for messages in record["messages"], parts, nulls:
            try:
                yield tokenizer.apply_chat_template(messages, tools=record.get("tools"), tokenize=False)
            except Exception:
                continue


@pytest.mark.parametrize("every", [5, 1], ids=["each fifth", "all"])
@pytest.mark.exhaustive
def test_every_template_of_trl_is_trained_rightly_or_refused(bytewise, every):
    files = sorted(Path(pytest.importorskip("trl").__file__).with_name("chat_templates").glob("*.jinja"))
    refused, longer, unended = Counter(), Counter(), Counter()
    for file in files[::every]:
        tokenizer = bytewise(file.read_text("utf-8"))
        for kind, fields in KINDS.items():
            case, words = (file.stem, kind), re.findall(r"[QA]-\w+", json.dumps(fields))
            whole = [text for text in tokenizers_texts(tokenizer, fields) if all(each in text for each in words)]
            try:
                text, taught, said = encoded(tokenizer, fields)
            except ValueError as error:
                text, said = None, str(error)
            if text is None:
                assert not whole and re.search("chat template (leaves out|refuses it)", said), case
                refused[kind] += 1
                continue
            if text not in whole:  # GLM's end an answer only by the next role
                assert file.stem.startswith("glm") and text.removesuffix("<|user|>") in whole, case
                longer[kind] += 1
            assert [re.findall(r"[QA]-\w+", each) for each in taught] == [[w] for w in words if w[0] == "A"], case
            assert not re.search(ROLE, "".join(taught)), case
            if "no stop token" in said:
                unended[kind] += 1
            else:
                assert all(re.search(rf"({END})\s*$", each) for each in taught), case
                assert any(each in taught[-1] for each in answers.template_of(tokenizer).stop_tags), case
            if kind == "tool":
                assert encoded(tokenizer, with_call('{"city": "A-one"}')) == (text, taught, said), case
    print(f"{len(files)} templates; refused {dict(refused)}; end added {dict(longer)}; no end {dict(unended)}")
    assert len(files) > 100 and {*refused} <= {"system", "tool"} and {*unended} <= {"tool"}


def test_generation_does_not_stop_at_a_token_that_also_ends_reasoning(bytewise):
    folder = Path(pytest.importorskip("trl").__file__).with_name("chat_templates")
    for name, expected in {
        "gptoss": {"<|return|>", "<|call|>"},
        "glm4moe": {"<|user|>", "<|observation|>"},
        "olmo3_instruct": {"<EOS>", "<|im_end|>"},
        "qwen3": {"<|im_end|>"},
    }.items():
        assert {*answers.template_of(bytewise((folder / f"{name}.jinja").read_text("utf-8"))).stop_tags} == expected


# ---- the check -------------------------------------------------------------------------------------------------------


def test_any_text_is_found_whatever_it_looks_like(bytewise):
    pieces = [
        "user",
        "assistant",
        "\n",
        " ",
        "a",
        '"',
        "\\",
        "<b>",
        "</think>",
        "<|im_end|>",
        "ü🙂",
        "[X]",
        "/off",
        "0",
    ]
    quoting = PLAIN.replace("m.content", "m.content | trim | tojson(ensure_ascii=True)")
    acting = PLAIN.replace("m.content", "m.content ~ ('!' if m.content.endswith('/off'))")
    draw = random.Random(0)
    for template, written in (
        (PLAIN, str),
        (quoting, lambda text: json.dumps(text.strip())),
        (acting, lambda text: text + "!" * text.endswith("/off")),
    ):
        tokenizer = bytewise(template)
        for _ in range(60):
            texts = ["a".join("".join(draw.choices(pieces, k=draw.randrange(3))) for _ in "12") for _ in range(6)]
            messages = [answer(each, weight=int(at != 3)) if at % 2 else user(each) for at, each in enumerate(texts)]
            expected = [f"{written(each)}<|im_end|>\n" for each in (texts[1], texts[5])]
            whole = tokenizer.apply_chat_template(messages, tokenize=False)
            assert encoded(tokenizer, {"messages": messages}) == (whole, expected, ""), texts


def test_a_message_that_the_template_drops_is_refused_even_if_its_text_stands_elsewhere(bytewise):
    two = [user("Hi"), answer("", tool_calls=[call("f", {"n": 1}), call("f", {"n": 1})])]
    system = [{"role": "system", "content": "Hi"}, user("Hi"), answer("Hi")]
    for template, messages, cause in (
        (PLAIN, two, "leaves out a tool call of message 2"),
        (TOOLS.replace("m.tool_calls or []", "(m.tool_calls or [])[:1]"), two, "a tool call of message 2"),
        (TOOLS.replace("{{ c.function.arguments | tojson }}", ""), two, "a tool call of message 2"),
        (PLAIN.replace("in messages", "in messages if m.role != 'system'"), system, "message 1, of the role system"),
        (PLAIN.replace("in messages", "in messages[-2:]"), system, "message 1"),
        (TOOLS.replace("in messages", "in messages if m.role != 'tool'"), with_call({})["messages"], "message 3"),
        (TOOLS, with_call('{"city": "Par')["messages"], "arguments of a call in message 2 must be a JSON object"),
        ("{{ raise_exception('Not so') }}", system, "refuses it: Not so"),
    ):
        with pytest.raises(ValueError, match=cause):
            encoded(bytewise(template), {"messages": messages})


def test_what_else_the_template_leaves_out_is_named(bytewise):
    cutting = bytewise(PLAIN.replace("m.content", "m.content.split('</think>')[-1]"))
    for last, more, name in (
        (answer("<think>[1]</think>Yes"), {}, "an answer's reasoning"),
        (answer("Yes", reasoning_content="Hm"), {}, "a message's reasoning_content"),
        (answer("Yes", train=False), {}, "a message's train"),
        (answer("Yes"), {"tools": [tool("f", "x")]}, "the tools"),
        (answer("Yes"), {"chat_template_kwargs": {"enable_thinking": False}}, "the option enable_thinking"),
    ):
        _, taught, said = encoded(cutting, {"messages": [user("Well?"), last], **more})
        assert taught == ["Yes<|im_end|>\n"] and f"without {name}," in said


def test_the_end_of_an_answer_is_trained_where_the_template_has_none_or_does_not_mark_it(bytewise):
    marking = "{% if m.role == 'assistant' %}{% generation %}{{ m.content }}{% endgeneration %}"
    marking += "{% else %}{{ m.content }}{% endif %}"
    bare = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}{{ 'assistant: ' if add_generation_prompt }}"
    )
    assert encoded(bytewise(bare), KINDS["plain"])[1:] == (["A-one\n<EOS>"], "")
    assert "no stop token" in encoded(bytewise(bare), KINDS["turns"])[2]
    found = encoded(bytewise(PLAIN.replace("{{ m.content }}", marking)), KINDS["turns"])
    assert found[1:] == (["A-one<|im_end|>", "A-two<|im_end|>"], "")


def test_arguments_reach_a_template_in_the_form_that_it_writes_as_json(bytewise):
    for written in ("arguments | tojson", "arguments + ''", "arguments"):
        tokenizer = bytewise(TOOLS.replace("arguments | tojson", written))
        for given in ('{"city": "Köln"}', json.dumps('{"city": "Köln"}')):
            assert encoded(tokenizer, with_call(given))[1][0] == '<call>lookup {"city": "Köln"}</call><|im_end|>\n'


def test_a_slow_tokenizer_gives_the_same_mask(bytewise, monkeypatch):
    tokenizer = bytewise(TOOLS)
    expected = encoded(tokenizer, KINDS["tool"])
    monkeypatch.setattr(type(tokenizer), "is_fast", False)
    assert encoded(tokenizer, KINDS["tool"]) == expected


# ---- files -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def load(saved_model, tmp_path):
    """Save records as JSON lines, unless the file is there, and return each sample's text and its part with a loss."""
    model = saved_model(tmp_path / "model", TOOLS)
    decode = finetune.tokenizer(model).decode

    def load(rows, **options):
        if not isinstance(file := rows, Path):
            (file := tmp_path / "my.jsonl").write_text("".join(json.dumps(each) + "\n" for each in rows))
        samples = finetune.data(str(file), model, **options)[0].dataset
        return [(decode(tokens), decode(labels[labels >= 0])) for tokens, labels in (s.expand(2, -1) for s in samples)]

    return load


def test_tool_calls_are_the_same_however_they_were_saved(load, tmp_path):
    rows = [with_call({"job": "17"}, "cancel", "job"), with_call({"node": {"rack": 3}}, "drain", "node")]
    expected = load(rows)
    assert expected[0][1] == '<call>cancel {"job": "17"}</call><|im_end|>\nA-two<|im_end|>\n'
    forms = {name: [] for name in ("openai", "functions", "sharegpt", "strings", "completion")}
    for row in rows:
        (question, calling, result, last), tools = row.values()
        function = calling["tool_calls"][0]["function"]
        text = function | {"arguments": json.dumps(function["arguments"], separators=",:")}
        older = [question, answer(None, function_call=text), result | {"role": "function"}, last]
        turns = {"human": "Q-one", "function_call": json.dumps(function), "observation": "Q-result", "gpt": "A-two"}
        cells = [question, answer("", tool_calls=json.dumps(calling["tool_calls"])), result, last | {"tool_calls": []}]
        forms["openai"] += [row | {"messages": [question, answer(None, tool_calls=[call(**text)]), result, last]}]
        forms["functions"] += [{"messages": older, "functions": [each["function"] for each in tools]}]
        forms["sharegpt"] += [{"conversations": [{"from": k, "value": v} for k, v in turns.items()], "tools": tools}]
        forms["strings"] += [{"messages": cells, "tools": [*map(json.dumps, tools)]}]
        forms["completion"] += [{"prompt": [question], "completion": [calling, result, last], "tools": tools}]
    for name, each in forms.items():
        assert load(each) == expected, name
    table = datasets.Dataset(pytest.importorskip("pyarrow").Table.from_pylist(rows))
    table.to_parquet(tmp_path / "a.parquet"), table.save_to_disk(tmp_path / "b"), table.to_json(tmp_path / "c.jsonl")
    assert '"node":null' in (tmp_path / "c.jsonl").read_text()
    for name in ("a.parquet", "b", "c.jsonl"):
        assert load(tmp_path / name) == expected, name
    assert '{"city": null}' in load([with_call({"city": None})])[0][1]
    with pytest.raises(DataError, match=r"my.jsonl, line 3: the arguments of a call in message 2"):
        load([*rows, with_call('{"city": ')])


def test_columns_of_a_standard_meaning_are_used_and_the_others_named_once(load, notes):
    system, turns = {"role": "system", "content": "Be brief."}, [user("Translate.\n\nThe cat."), answer("Le chat.")]
    expected = load([{"messages": [system, *turns]}])
    alpaca = {"instruction": "Translate.", "input": "The cat.", "output": "Le chat.", "system": "Be brief."}
    shared = [{"from": "human", "value": turns[0]["content"]}, {"from": "gpt", "value": "Le chat."}]
    assert load([{"System": "Be brief.", "conversations": shared, "tools": ""}]) == expected
    assert load([{"system_prompt": "Be brief.", "messages": [system, *turns]}]) == expected
    assert load([{"system": "Be brief.", "prompt": turns[:1], "completion": turns[1:]}]) == expected
    assert load([alpaca]) == load([alpaca], column="instruction,output", chat=True) == expected
    assert load([alpaca | {"instruction": turns[0]["content"], "input": ""}]) == expected
    assert "not trained" not in notes.text
    for rows, options, names in (
        (
            [{"messages": turns, "id": 0}, {"messages": turns, "id": 1, "context": "x", "blank": ""}],
            {},
            "'id', 'context'",
        ),
        ([{"messages": [system, *turns], "system": "Be long."}], {}, "'system'"),
        ([alpaca], {"column": "instruction,output"}, "'system'"),
        ([alpaca | {"text": "All."}], {}, "'instruction', 'input', 'output', 'system'"),
    ):
        notes.clear()
        load(rows, **options)
        assert [each for each in notes.messages if "columns" in each] == [f"these columns are not trained on: {names}"]


def test_a_sample_is_shown_with_its_mask(load, notes):
    load([KINDS["turns"], KINDS["plain"]], show=2)
    assert notes.messages[-1].splitlines()[1:] == [
        r"  no loss  '<|im_start|>user\nQ-one<|im_end|>\n<|im_start|>assistant\n'",
        r"  loss     'A-one<|im_end|>\n'",
    ]
    with pytest.raises(DataError, match=r"--show must be .* from 1 to 1, got 2"):
        load([KINDS["plain"]], show=2)

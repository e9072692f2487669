"""Secrets are recognised by name, form or mark, and nothing else is hidden."""

import random
import string

import pytest

from hpcdl.cli.main import main
from hpcdl.utils import redaction
from hpcdl.utils.redaction import redacted, remember, remember_words, scrubbed

NAMES = "token hf_token github_token use_auth_token api_key apiKey wandb_key aws_secret_access_key db_password db_pass"
NAMES += " client_secret credentials password_file X-Api-Key Authorization db_pw dbPwd password2 hf_token_2 gemini_key"
NAMES += " pw admin_pw"
TEXTS = [
    "postgres://me:{}@db.invalid:5432/x",
    "redis://:{}@db.invalid",
    "mysql+pymysql://me:a/b@{}@db.invalid/x",
    "https://{}@git.invalid/x.git",
    "me:{}@tcp(db.invalid)/x",
    "me:{}@10.0.0.1:3306/x",
    "jdbc:oracle:thin:me/{}@db.invalid",
    "jdbc:postgresql://db.invalid/x?user=me&password={}&ssl=true",
    "host=db.invalid password='a {}' dbname=x",
    "Server=db.invalid;Uid=me;Pwd={{a;{}}};",
    "AccountName=me;AccountKey={}==;EndpointSuffix=invalid",
    "https://files.invalid/a.csv?token={}",
    "https://files.invalid/a.csv?key={}",
    "https://files.invalid/a.csv?X-Amz-Date={0}&X-Amz-Signature={0}",
    '{{"user": "me", "password": "{}"}}',
    "Authorization: Bearer {}",
    "PRIVATE-TOKEN: {}",
    "Cookie: session={}",
    "Cookie: lang=en; session={}",
    "hf_{0}{0}",
]
PUBLIC = {
    "max_tokens": 5,
    "pad_token": "other",
    "label_token": "positive",
    "eos_token": "END",
    "think_token": "<think>",
    "pool_token": "mean",
    "query_token": "CLS",
    "true_token": " Yes",
    "word_delimiter_token": "|",
    "final_token": "####",
    "reason_token": "Think:",
    "yes_token": "Ġyes",
    "cls_pw": 0.631,
    "obj_pw": ["1.25"],
    "pw": 16,
    "question": "Rate this cookie: good or bad?",
    "tokenizer": "gpt2",
    "label_key": "y",
    "key": "text",
    "token": 7,
    "use_auth_token": True,
    "hf_token": "",
    "password": None,
    "author": "me",
    "special_tokens": ["a", "b"],
    "forward_pass": "fast",
    "password_length": 8,
    "model": "a/b@main",
    "data": "https://files.invalid:8080/a@b?split=train",
    "split": "train[:10%]",
    "schedule": "cosine:0.1@100",
    "backbone": "ViT-L-14:openai@336px",
    "prompt": "a=1; pad_token=x",
}


@pytest.fixture(autouse=True)
def nothing_remembered(monkeypatch):
    monkeypatch.setattr(redaction, "_remembered", set())


def options_with(secret):
    options = dict.fromkeys([*NAMES.split(), "marked"], secret)
    options |= {f"text_{number}": text.format(secret) for number, text in enumerate(TEXTS)}
    return options | {"nested": {"headers": [dict.fromkeys(NAMES.split(), secret)], "urls": (TEXTS[0].format(secret),)}}


def test_what_is_stored_does_not_depend_on_the_secret():
    draw = random.Random(0)
    expected = redacted(options_with("S" * 12), ["marked"])
    assert expected["text_0"] == "postgres://***@db.invalid:5432/x" and redacted(expected) == expected
    for _ in range(20):
        secret = "".join(draw.choices(string.ascii_letters + string.digits, k=draw.randrange(10, 40)))
        assert redacted(options_with(secret), ["marked"]) == expected


def test_other_options_stay():
    assert redacted(PUBLIC) == PUBLIC


@pytest.mark.parametrize("name", ["token", "admin_token", "vault_token", "db_token", "private_token", "JUPYTER_TOKEN"])
def test_a_word_is_secret_as_the_token_of_a_service(name):
    options = {name: "letmein", "url": f"https://files.invalid?{name}=letmein"}
    assert "letmein" not in str(redacted(options))


@pytest.mark.parametrize("value", ["$ecret!", "@dmin", "!@#$%^&*", "abc123", "aBcDeF"])
def test_a_password_is_not_taken_for_a_word(value):
    assert redacted({"our_token": value}) == {"our_token": "***"}


def test_messages_lose_only_the_remembered_secrets():
    remember({"database": "postgres://me:first@db.invalid", "login": "a\\second", "pad_token": "kept"}, ["login"])
    remember_words(["--api-key", "third", "--hf-token=fourth", "--width", "wide"])
    assert scrubbed(r"first, 'a\\second', third, fourth; kept wide thirds") == "***, '***', ***, ***; kept wide thirds"


def test_a_command_line_that_is_refused_is_not_quoted_with_its_secrets(capsys):
    assert main(["job", "my.py", "--hf-token", "MADE'UP", "--db=postgres://me:MADEUP@db.invalid"]) == 2
    message = capsys.readouterr().err
    assert "--hf-token" in message and "MADE" not in message


def test_a_secret_that_contains_another_is_hidden_whole():
    remember({"db_password": "made-up-1", "api_key": "made-up-1-and-more"})
    assert scrubbed("made-up-1-and-more, made-up-1") == "***, ***"

"""Secrets are recognised by the words of their names, by a mark, as a URL's password, or as an issued token."""

import random
import string

import pytest

from hpcdl.cli.main import main
from hpcdl.utils import redaction
from hpcdl.utils.redaction import redacted, remember, remember_words, scrubbed

NAMES = "token hf_token github_token use_auth_token api_key apiKey wandb_key aws_secret_access_key db_password db_pass"
NAMES += " client_secret credentials password_file X-Api-Key Authorization db_pw dbPwd password2 hf_token_2 gemini_key"
NAMES += " pw admin_pw key roboflow_key pat GITHUB_PAT slack_webhook keyFile pad_token api_keys dsn smtppass"
TEXTS = [
    "postgres://me:{}@db.invalid:5432/x",
    "redis://:{}@db.invalid",
    "mysql+pymysql://me:a/b@{}@db.invalid/x",
    "https://{}@git.invalid/x.git",
    "me:{}@tcp(db.invalid)/x",
    "me:{}@10.0.0.1:3306/x",
    "jdbc:oracle:thin:me/{}@db.invalid",
    "Bearer {}",
    "hf_{0}{0}",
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
]
PUBLIC = {
    "max_tokens": 5,
    "key_size": 64,
    "pad_token_id": 0,
    "cls_pw": 0.631,
    "patch": "16x16",
    "path": "a/b",
    "tokenizer": "gpt2",
    "use_auth_token": True,
    "hf_token": "",
    "password": None,
    "author": "me",
    "password_length": 8,
    "model": "a/b@main",
    "data": "https://files.invalid:8080/a@b?split=train",
    "split": "train[:10%]",
    "schedule": "cosine:0.1@100",
    "backbone": "ViT-L-14:openai@336px",
    "prompt": "a=1; b=x",
    "weights": "resnet:v2@best",
    "image": "torch:2.1@sha256:0123",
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


def test_a_password_that_is_a_number_is_hidden():
    assert redacted({"db_password": 12345}) == {"db_password": "***"}


def test_messages_lose_only_the_remembered_secrets():
    remember({"database": "postgres://me:first@db.invalid", "login": "a\\second", "pad": "kept"}, ["login"])
    remember_words(["--api-key", "third", "--hf-token=fourth", "--width", "wide"])
    assert scrubbed(r"first, 'a\\second', third, fourth; kept wide thirds") == "***, '***', ***, ***; kept wide thirds"


def test_a_command_line_that_is_refused_is_not_quoted_with_its_secrets(capsys):
    assert main(["job", "my.py", "--hf-token", "MADE'UP", "--db=postgres://me:MADEUP@db.invalid"]) == 2
    message = capsys.readouterr().err
    assert "--hf-token" in message and "MADE" not in message


def test_a_secret_that_contains_another_is_hidden_whole():
    remember({"db_password": "made-up-1", "api_key": "made-up-1-and-more"})
    assert scrubbed("made-up-1-and-more, made-up-1") == "***, ***"

"""Small chat templates for the tokenizer of ``published.save_model``, and files of rows."""

import json

from monarch_titan.config.loader import find, load_given
from monarch_titan.resume.data import list_data
from monarch_titan.titan.text.tokenizer import TransformersTokenizer

PROMPT = "{% if add_generation_prompt %}<turn>assistant:{% endif %}"
PLAIN = "{% for m in messages %}<turn>{{ m.role }}:{{ m.content }}<end> {% endfor %}" + PROMPT
LAST_TURN = (
    "{% for m in messages %}<turn>{{ m.role }}:"
    "{% if loop.last and m.role == 'assistant' %}({{ m.thinking }}){% endif %}{{ m.content }}<end>{% endfor %}" + PROMPT
)
"""Only the last answer has its reasoning."""


def tokenizer(model, template=PLAIN):
    built = TransformersTokenizer(tokenizer_path=str(model))
    built.set_chat_template(template)
    return built


def write_rows(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return str(path)


def configured(model, path, *options):
    given = f"torchtitan.model={model}", f"dataloader.dataset_path={path}", "activation_checkpoint.mode=none"
    return load_given(find(None, (*given, *options))).config


def listed(model, path, *options):
    return list_data(configured(model, path, *options))

"""The three rules of ``data.chat.chats``, over generated chats and templates, judged by ``transformers``."""

import itertools
import json
import random
import re
from collections import Counter
from unittest import mock

import pytest
import transformers

from monarch_titan.data.chat.chats import label_chat
from monarch_titan.data.chat_rows import ChatRow, read_chat
from monarch_titan.data.documents import IGNORED, UnusableDocument
from tests.support.chats import LAST_TURN, PLAIN, PROMPT, tokenizer
from tests.support.published import save_model, turns

LATER = "messages[loop.index:]"
IS_ANSWER = "m.role == 'assistant'"
CALL = "[{{ c.function.name }} {{ c.function.arguments | tojson }}]"

# Each row has the choices for one part of a template. The first is the usual one.
PARTS = [
    ["{{ tools | tojson if tools }}", ""],
    ["{% set state = namespace(heading='calls:') %}{% for m in messages %}<turn>{{ m.role }}:"],
    ["", "{{ 'rules' if m.role == 'user' and 'user' not in " + LATER + " | map(attribute='role') }}"],
    [
        "{{ m.reasoning_content }}",
        "{% if loop.last and " + IS_ANSWER + " %}({{ m.thinking }}){% endif %}",
        "{{ m.thinking if 'user' not in " + LATER + " | map(attribute='role') }}",
        "{{ m.thinking if loop.revindex < 12 }}",
        "",
    ],
    [
        "{{ m.content }}",
        "{{ m.content | trim }}",
        "{{ m.content | tojson if m.role == 'tool' else m.content }}",
        "{{ m.content if m.role != 'system' }}",
        "{{ m.content }}{{ messages[0].content if " + IS_ANSWER + " }}",
    ],
    [
        "{% for c in m.tool_calls %}" + CALL + "{% endfor %}",
        "{% for c in m.tool_calls %}{{ state.heading }}{% set state.heading = '' %}" + CALL + "{% endfor %}",
        "{% for c in (m.tool_calls or [])[:1] %}" + CALL + "{% endfor %}",
    ],
    ["<end>\n", "{{ '<end>' if loop.last and " + IS_ANSWER + " else ';' }}", "{{ loop.index }}<end>", "\n"],
    ["{% endfor %}" + PROMPT],
]
EDGES = ["", "", "", " ", "\n", "<b>", "<end>", '"', "\u00e9", "9"]
WORD = re.compile(r"w\d+w")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_model(tmp_path_factory.mktemp("model"), "llama_tied")


def generated_row(dice):
    """Return a row in which each text has a word of its own."""
    words = (f"w{number}w" for number in itertools.count())

    def say(role, **more):
        return {"role": role, "content": dice.choice(EDGES) + next(words) + dice.choice(EDGES), **more}

    def answer(**more):
        if dice.random() < reasoning:
            more[dice.choice(["thinking", "reasoning", "reasoning_content"])] = next(words)
        return say("assistant", **more)

    def call():
        return {"function": {"name": next(words), "arguments": {"a": next(words), "n": dice.randrange(99)}}}

    reasoning = dice.choice([0, 0.5, 1])
    messages = [say("system")] if dice.random() < 0.3 else []
    for remaining in reversed(range(dice.randint(1, 3))):
        messages.append(say("user"))
        for _ in range(dice.choices([0, 1, 2, 20], [12, 4, 2, 1])[0]):
            messages += [answer(tool_calls=[call() for _ in range(dice.choice([1, 1, 2]))]), say("tool")]
        messages.append(say("assistant", weight=0) if remaining and dice.random() < 0.2 else answer())
    return {"messages": messages, "tools": [{"name": next(words)}] if dice.random() < 0.3 else None}


def words_in(value):
    return set(WORD.findall(json.dumps(value)))


def generations(reference, row, template):
    """Return each prompt with the answer that follows it, or None if these break one of the first two rules."""
    messages = row["messages"]
    options = {"tools": row["tools"], "chat_template": template, "tokenize": False}
    pairs = []
    for index, message in enumerate(messages):
        if message["role"] == "assistant" and message.get("weight", 1):
            prompt = reference.apply_chat_template(messages[:index], add_generation_prompt=True, **options)
            answer = reference.apply_chat_template(messages[: index + 1], **options).rpartition("<turn>assistant:")[2]
            if words_in(answer) != words_in(message):
                return None
            pairs.append((prompt, answer))
    return pairs if words_in(pairs) == words_in(row) else None


def trained(chat, built):
    """Return each stretch of tokens in the loss with the tokens before it, decoded, or the reason for a skip."""
    pairs = []
    done = 0
    while done < len(chat.messages):
        sequence = label_chat(chat, built, 10**5, done)
        if isinstance(sequence, UnusableDocument):
            return sequence
        position = 1
        for is_ignored, group in itertools.groupby(sequence.labels.tolist(), lambda label: label == IGNORED):
            labels = list(group)
            if not is_ignored:
                both = [sequence.inputs[:position].tolist(), labels]
                pairs.append(tuple(built.tokenizer.decode(each, skip_special_tokens=False) for each in both))
            position += len(labels)
        done = sequence.done
    return pairs


@pytest.mark.slow
@pytest.mark.not_in_ci
def test_each_answer_is_trained_once_as_it_is_generated_or_the_row_is_named(model):
    reference = transformers.AutoTokenizer.from_pretrained(model)
    outcomes = Counter()
    for seed in range(120):
        dice = random.Random(seed)
        template = "".join(dice.choice(choices) if dice.random() < 0.6 else choices[0] for choices in PARTS)
        row = generated_row(dice)
        result = trained(read_chat(row, "messages", "line 1"), tokenizer(model, template))
        if (expected := generations(reference, row, template)) is None:
            assert isinstance(result, UnusableDocument) and result.where.startswith("line 1"), seed
            outcomes["skipped"] += 1
        else:
            assert not isinstance(result, UnusableDocument) and sorted(result) == sorted(expected), seed
            outcomes["long" if len(expected) > 20 else "short"] += 1
    assert min(outcomes[kind] for kind in ("skipped", "short", "long")) >= 3


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("m.content.rpartition('</think>')[2]", "has reasoning in its message 2 that the chat template leaves out"),
        ("m.content[:3]", "has content in its message 1 that the chat template leaves out"),
        ("m.content.replace('very ', '')", "has content in its message 2 that the chat template leaves out"),
        ("m.content ~ m.content | length", "has a text that the chat template rewrites"),
    ],
)
def test_text_that_a_template_changes_is_named(model, content, why):
    chat = ChatRow("", turns("Question", "<think>Hm</think>A very long answer"))
    assert trained(chat, tokenizer(model, PLAIN.replace("m.content", content))).why.startswith(why)


@pytest.mark.parametrize(("template", "answer"), [(LAST_TURN, "(Hm)A<end>"), (PLAIN, "<think>Hm</think>A<end> ")])
def test_inline_reasoning_goes_where_the_template_has_reasoning(model, template, answer):
    ((_, result),) = trained(ChatRow("", turns("Q", "<think>Hm</think>A")), tokenizer(model, template))
    assert result == answer


def test_role_that_a_template_drops_gets_its_common_name(model):
    chat = ChatRow("", [{"role": "developer", "content": "D"}, *turns("Q", "A")])
    without = PLAIN.replace("in messages", "in messages if m.role != 'developer'")
    prompts = [trained(chat, tokenizer(model, each))[0][0] for each in (PLAIN, without)]
    assert [each.partition("<end>")[0] for each in prompts] == ["<turn>developer:D", "<turn>system:D"]


def test_prompt_that_opens_reasoning_which_the_answer_lacks_gets_a_warning(model):
    built = tokenizer(model, PLAIN.replace("assistant:", "assistant:<think>"))
    chat = ChatRow("", turns("Q", "A", "R", "<b>B"))
    assert [answer for _, answer in trained(chat, built)] == ["A<end> ", "<b>B<end> "]
    (warning,) = label_chat(chat, built, 200).warnings
    assert "prompt ends with '<think>'" in warning


def test_answer_without_its_heading_is_named(model):
    template = "{% for m in messages %}{{ m.content }}<end>{% endfor %}" + PROMPT
    assert (
        "without its prompt '<turn>assistant:'" in trained(ChatRow("", turns("Q", "A")), tokenizer(model, template)).why
    )


@pytest.mark.parametrize("template", [PLAIN, LAST_TURN])
def test_renderings_of_a_sequence_do_not_grow_with_its_turns(model, template):
    built = tokenizer(model, template)
    counts = []
    for texts in (40, 400):
        with mock.patch.object(built, "apply_chat_template", wraps=built.apply_chat_template) as render:
            assert label_chat(ChatRow("", turns(*map(str, range(texts)))), built, 10**5).done
        counts.append(render.call_count)
    assert counts[0] == counts[1] <= 10


def test_huge_chat_is_skipped_before_it_is_tokenized(model):
    built = tokenizer(model)
    with mock.patch.object(built, "locate_tokens", wraps=built.locate_tokens) as tokenize:
        result = label_chat(ChatRow("", turns("a" * 10**7, "A")), built, 4096)
    assert "longer than training.seq_len (4096)" in result.why
    assert sum(len(call.args[0]) for call in tokenize.call_args_list) < 20_000


def test_reasoning_follows_a_prompt_that_opens_it(model):
    chat = ChatRow("", [*turns("Q"), {"role": "assistant", "content": "A", "reasoning_content": "Hm"}])
    ((prompt, answer),) = trained(chat, tokenizer(model, PLAIN.replace("assistant:", "assistant:<think>")))
    assert prompt.endswith("<think>") and answer == "Hm</think>A<end> "


def test_lost_reasoning_of_an_untrained_answer_gets_a_warning(model):
    messages = turns("Q", "A", "R", "B")
    messages[1] |= {"weight": 0, "reasoning_content": "Hm"}
    (warning,) = label_chat(ChatRow("", messages), tokenizer(model), 200).warnings
    assert "of an untrained answer" in warning


def test_older_run_keeps_rows_whose_system_column_the_template_refuses(model):
    built = tokenizer(model, "{{ raise_exception('No') if messages[0].role == 'system' }}" + PLAIN)
    chat = read_chat({"system": "S", "messages": turns("Q", "A")}, "messages", "")
    assert isinstance(label_chat(chat, built, 200), UnusableDocument)
    sequence = label_chat(chat, built, 200, skips_incomplete=False)
    assert (sequence.done, sequence.warnings) == (3, ['the key "system" of a row is not used'])

"""The value of a variable that may be a secret reaches the code that needs it, and no file, message or tracker."""

import asyncio
import dataclasses
import json
import pickle
import random
import re
import tomllib
import typing
from pathlib import Path

import pytest
from omegaconf import OmegaConf

from monarch_titan.cli.main import main
from monarch_titan.config.loader import find, load
from monarch_titan.config.writer import load_for_export, to_toml
from monarch_titan.errors import ConfigError
from monarch_titan.launch.contracts import CommandFailed, JobEnded, output_of
from monarch_titan.launch.schedulers.ssh import SshScheduler
from monarch_titan.options import schedulers
from monarch_titan.options.given import lookup
from monarch_titan.options.overlay import expressible, field_types
from monarch_titan.replica.rank_runner import cause_of
from monarch_titan.runtime import secret_values
from monarch_titan.titan import installed

SECRET = "made-up/4711 it's"
NOTIFY = "monarch.callback_options.Notify"

STORED = {
    r"dump_folder|checkpoint(er)?\..*": "a resume and a branch find the steps by it, and the events name it",
    r"hf_assets_path|(torchtitan|model)\..*": "an export builds the model and the tokenizer from it",
    r".*dataloader\.(dataset|dataset_path|encoding|text_field)": "a resume compares it, to keep its data position",
    r"monarch\.(slurm\.partition|ssh\.names|skypilot\.image)": "the logs and the list of hosts name it",
    r"monarch\.kubernetes\..*": "the manifests consist of it",
}
"""The options that store even a variable named TOKEN, and why each must."""

ALWAYS_REFERENCES = r"monarch\.(callback_options|slurm|ssh|skypilot|job)\b.*"


@pytest.fixture(autouse=True)
def _own_process(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MT_VALUE", SECRET)
    monkeypatch.setattr(secret_values, "_of_options", {})
    monkeypatch.setattr(secret_values, "_in_texts", {})


def text_options(config, prefix=""):
    """Yield each option that takes any text, with a function that makes its value of one text."""
    for field in dataclasses.fields(config):
        hint, value = field_types(type(config))[field.name], getattr(config, field.name, None)
        kinds = (hint, *typing.get_args(hint)) if typing.get_origin(hint) not in (list, dict) else (hint,)
        if field.name.startswith("_") or not expressible(hint):
            continue
        if dataclasses.is_dataclass(value):
            yield from text_options(value, f"{prefix}{field.name}.")
        elif str in kinds:
            yield prefix + field.name, lambda text: text
        elif list[str] in kinds:
            yield prefix + field.name, lambda text: ["first", text]


def stored(config):
    return to_toml(config) + json.dumps(config.to_dict(), default=str)


@pytest.mark.parametrize("variable", ["MT_VALUE", "MT_TOKEN"])
def test_each_option_for_text_keeps_its_reference_or_has_a_reason(monkeypatch, variable):
    chance = random.Random(0)
    options = dict(text_options(load("llama3_debug", "checkpoint.enable=true")))
    options[f"{NOTIFY}.to"] = lambda text: {"channels": [text]}
    del options["monarch.slurm.setup"]  # it has its references until a job is submitted
    assert len(options) > 50
    for option, value_of in options.items():
        monkeypatch.setenv(variable, planted := f"v{chance.getrandbits(80):x}")
        given = find({option: value_of(f"a-${{oc.env:{variable}}}")})
        assert planted in str(given.plain())
        is_stored = planted in str(secret_values.with_references(given.plain()))
        must = any(re.fullmatch(pattern, option) for pattern in STORED)
        is_named = variable == "MT_TOKEN" or option.endswith("key")
        assert is_stored == (must or not (is_named or re.fullmatch(ALWAYS_REFERENCES, option))), option


@pytest.mark.parametrize(
    ("option", "value", "written"),
    [
        (f"{NOTIFY}.to", SECRET, "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.to", "word", "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.to", "~/key", "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.to", "[ann,bob]", "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.to", "123456789", "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.pin", "4711", "${oc.env:MT_VALUE}"),
        (NOTIFY, "{to:ann}", "${oc.env:MT_VALUE}"),
        (f"{NOTIFY}.every", "100", 100),
        (f"{NOTIFY}.loud", "true", True),
        ("monarch.slurm.account", "012345", "${oc.env:MT_VALUE}"),
        ("monarch.slurm.prefix", "[env,A=b]", "${oc.env:MT_VALUE}"),
        ("monarch.slurm.partition", "gpu-large-2", "gpu-large-2"),
        ("monarch.description", "commit 4f2a9c1", "commit 4f2a9c1"),
        ("monarch.description", "https://ann:pw@example.com", "${oc.env:MT_VALUE}"),
    ],
)
def test_stored_file_gives_the_same_options(monkeypatch, option, value, written):
    monkeypatch.setenv("MT_VALUE", value)
    config = load("llama3_debug", f"{option}=${{oc.env:MT_VALUE}}")
    Path("config.toml").write_text(text := to_toml(config), encoding="utf-8")
    assert "oc.env" not in str(lookup(config, option))
    assert lookup(tomllib.loads(text), option) == lookup(config.to_dict(), option) == written
    assert load("config.toml").monarch == config.monarch


def test_count_stays_a_value_whatever_its_variable_is_called(monkeypatch):
    monkeypatch.setenv("TOKEN_STEPS", "123456789")
    assert "oc.env" not in to_toml(load("llama3_debug", "training.steps=${oc.env:TOKEN_STEPS}"))


def test_default_and_the_same_text_in_another_option_stay_values():
    options = {"a": "${oc.env:MT_VALUE}", "b": SECRET, "c": "${oc.env:MT_UNSET,plain}"}
    config = load({"torchtitan": {"module": "llama3", "config": "llama3_debugmodel"}, NOTIFY: options})
    assert lookup(tomllib.loads(to_toml(config)), NOTIFY) == options | {"c": "plain"}


def test_program_may_change_an_option_that_has_a_secret():
    config = load(
        "llama3_debug", f"{NOTIFY}.to=${{oc.env:MT_VALUE}}", "monarch.slurm.prefix=[env,'A=${oc.env:MT_VALUE}']"
    )
    config.monarch.callback_options["Notify"]["to"] += "/alerts"
    config.monarch.slurm.prefix.insert(0, "nice")
    tables = tomllib.loads(to_toml(config))
    assert lookup(tables, f"{NOTIFY}.to") == "${oc.env:MT_VALUE}/alerts"
    assert lookup(tables, "monarch.slurm.prefix") == ["nice", "env", "A=${oc.env:MT_VALUE}"]


def test_program_may_change_one_item_of_a_list_with_secrets():
    config = load("llama3_debug", f"{NOTIFY}.to=['a/${{oc.env:MT_VALUE}}','b/${{oc.env:MT_VALUE}}']")
    config.monarch.callback_options["Notify"]["to"][1] += "/alerts"
    stored = lookup(tomllib.loads(to_toml(config)), f"{NOTIFY}.to")
    assert stored == ["a/${oc.env:MT_VALUE}", "b/${oc.env:MT_VALUE}/alerts"]


def test_messages_keep_the_path_of_a_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("MT_SCRATCH", str(tmp_path))
    load("llama3_debug", f"{NOTIFY}.to=${{oc.env:MT_SCRATCH}}/notes")
    assert secret_values.redacted(f"ls {tmp_path}/tokenizer") == f"ls {tmp_path}/tokenizer"


@pytest.fixture
def word(monkeypatch):
    """A password that is a plain word, in a variable that is not named like a secret."""
    monkeypatch.setenv("MT_VALUE", "swordfish")
    load("llama3_debug", f"{NOTIFY}.login=${{oc.env:MT_VALUE}}")
    return "swordfish"


def test_error_of_the_users_code_keeps_no_plain_word(word, capsys):
    assert cause_of(ValueError(f"wrong password {word}")).text.endswith("wrong password ${oc.env:MT_VALUE}")
    assert word not in capsys.readouterr().err


def test_output_of_a_scheduler_keeps_no_plain_word(word, tmp_path):
    complaint = ["sh", "-c", f"echo bad option {word} >&2; exit 255"]
    with pytest.raises(CommandFailed, match=r"bad option \$\{oc\.env:MT_VALUE\}"):
        asyncio.run(output_of(*complaint))
    (tmp_path / "hosts").mkdir()
    hosts = SshScheduler(schedulers.Ssh(names=["node"], ssh=complaint), tmp_path)

    async def start():
        job = await hosts.submit("replica0-abc", 1, ["true"])
        async with asyncio.timeout(60):
            while not await hosts.pending_reason(job):
                await asyncio.sleep(0.01)

    with pytest.raises(JobEnded, match="bad option"):
        asyncio.run(start())
    assert (tmp_path / "hosts/replica0.log").read_text() == "bad option ${oc.env:MT_VALUE}\n"


def test_table_in_the_wrong_place_is_shown_with_its_reference(monkeypatch):
    monkeypatch.setenv("MT_WORD", "hunter")
    with pytest.raises(ConfigError, match="MT_WORD") as refusal:
        load("llama3_debug", "monarch.callbacks=[{to:'${oc.env:MT_WORD}'}]")
    assert "hunter" not in str(refusal.value)


def test_process_that_receives_a_configuration_keeps_its_secrets():
    pickled = pickle.dumps(load("llama3_debug", f"{NOTIFY}.to=${{oc.env:MT_VALUE}}").torchtitan)
    secret_values._of_options.clear()
    secret_values._in_texts.clear()
    pickle.loads(pickled)
    assert secret_values.with_references(SECRET, f"{NOTIFY}.to") == "${oc.env:MT_VALUE}"
    assert secret_values.redacted(f"404 for {SECRET!r}") == '404 for "${oc.env:MT_VALUE}"'


def test_option_of_an_old_file_and_of_the_users_class_keep_their_references(monkeypatch):
    monkeypatch.setenv("MT_TOKEN", SECRET)
    Path("old.toml").write_text(
        'job.description = "${oc.env:MT_TOKEN}"\nmodel = {name = "llama3", flavor = "debugmodel"}', encoding="utf-8"
    )
    assert "4711" not in stored(load("old.toml"))
    config = load(
        "llama3_debug", f"torchtitan.module={__name__}", "torchtitan.config=own", "api_key=${oc.env:MT_VALUE}"
    )
    assert config.api_key == SECRET and "4711" not in stored(config)


def own():
    from monarch_titan.config.loader import Base

    base = installed.base_configs().base_config(Base(module="llama3", config="llama3_debugmodel"))
    with_key = dataclasses.make_dataclass(
        "Config", [("api_key", str, "")], bases=(type(base),), kw_only=True, slots=True
    )
    return with_key(**{each.name: getattr(base, each.name) for each in dataclasses.fields(base) if each.init})


def test_export_needs_no_variable_and_a_start_does(monkeypatch):
    options = f"{NOTIFY}.to=${{oc.env:MT_VALUE}}", "monarch.slurm.prefix=[env,'A=${oc.env:MT_VALUE}']"
    Path("config.toml").write_text(to_toml(load("llama3_debug", "training.steps=77", *options)), encoding="utf-8")
    monkeypatch.delenv("MT_VALUE")
    assert load_for_export(Path("config.toml")).training.steps == 77
    with pytest.raises(
        ConfigError, match=r"config.toml:\d+: \$\{oc.env:MT_VALUE}: this environment variable is not set"
    ):
        load("config.toml")


@pytest.mark.parametrize(
    "command",
    [
        "train llama3_debug --dry-run monarch.scheduler=slurm monarch.slurm.prefix=[env,'A=REFERENCE']",
        "train llama3_debug --dry-run monarch.scheduler=slurm monarch.slurm.account=REFERENCE",
        "train llama3_debug --dry-run monarch.scheduler=ssh monarch.ssh={names:[a,b,c,d,e,f],ssh:[echo,'REFERENCE']}",
        "train llama3_debug monarch.slurm.prefix=REFERENCE",
        "train llama3_debug monarch.prefix=[a,'REFERENCE']",
        "train llama3_debug monarch.callbacks=[monarch_titan.Callback] monarch.callback_options.Callback.to=REFERENCE",
        "validate llama3_debug --all monarch.slurm.qos=REFERENCE",
        "validate llama3_debug slurm.qos=REFERENCE",
    ],
)
@pytest.mark.parametrize("value", [SECRET, "topsecret"])
def test_commands_print_no_value(command, value, capsys, monkeypatch):
    monkeypatch.setenv("MT_VALUE", value)
    main(command.replace("REFERENCE", "${oc.env:MT_VALUE}").split())
    output = "".join(capsys.readouterr())
    assert "4711" not in output and "topsecret" not in output
    assert "${oc.env:MT_VALUE}" in output or "the keys ['to']" in output


def test_manifests_name_the_variables_that_the_template_lacks(capsys, monkeypatch):
    monkeypatch.setenv("MT_IMAGE", "ours/image:1")
    monkeypatch.setenv("MT_GIVEN", "from a Secret")
    given = {"name": "MT_GIVEN", "valueFrom": {"secretKeyRef": {"name": "ours", "key": "given"}}}
    Path("pod.yaml").write_text(json.dumps({"spec": {"containers": [{"env": [given]}]}}), encoding="utf-8")
    options = "monarch.kubernetes={image:'${oc.env:MT_IMAGE}',pvc:runs,template:pod.yaml}", "dump_folder=/runs/a"
    options += ("monarch.slurm={qos:'${oc.env:MT_VALUE}',account:'${oc.env:MT_GIVEN}',setup:'${oc.env:MT_UNSET}'}",)
    assert main(["manifests", "llama3_debug", *options]) == 0
    manifests, messages = capsys.readouterr()
    assert "4711" not in manifests and "MT_IMAGE" not in manifests
    assert "the controller's pod needs MT_VALUE from a Secret" in messages
    container = {"envFrom": [{"secretRef": {"name": "ours"}}]}
    Path("pod.yaml").write_text(json.dumps({"spec": {"containers": [container]}}), encoding="utf-8")
    assert main(["manifests", "llama3_debug", *options]) == 0
    assert "from a Secret" not in capsys.readouterr().err


@pytest.mark.parametrize(
    "options",
    [
        {"monarch.slurm.setup": "export A=${oc.select:no.such,${oc.env:MT_VALUE}}"},
        {"token": "${oc.env:MT_VALUE}", NOTIFY: {"to": ["${oc.select:token}x", "${oc.select:no,${token}}"]}},
        {f"{NOTIFY}.to": "${reversed:${oc.env:MT_VALUE}}"},
        {"monarch.slurm": "${oc.env:MT_TABLE}"},
    ],
)
def test_form_that_would_store_a_secret_is_refused(options, monkeypatch):
    monkeypatch.setenv("MT_TABLE", "{prefix:[env,made-up-4711]}")
    OmegaConf.register_new_resolver("reversed", lambda text: text[::-1], replace=True)
    with pytest.raises(ConfigError, match=r"monarch\.\S+ must .* would be stored") as refusal:
        find(options)
    assert "4711" not in str(refusal.value)


def test_variable_may_choose_among_the_users_texts_and_give_a_number(monkeypatch):
    monkeypatch.setenv("MT_SITE", "site-north-2")
    monkeypatch.setenv("MT_NUMBER", "16")
    arguments = ["${sites.${oc.env:MT_SITE}}", "--cpus-per-task=${oc.decode:${oc.env:MT_NUMBER}}"]
    given = find({"sites": {"site-north-2": "--reservation=site-north-2"}, "monarch.slurm.arguments": arguments})
    assert lookup(given, "monarch.slurm.arguments").plain() == ["--reservation=site-north-2", "--cpus-per-task=16"]

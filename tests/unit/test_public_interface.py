"""The public interface: the names that the manual shows. A name leaves these lists only with a step in CHANGELOG.md."""

from __future__ import annotations

import dataclasses
import importlib
import json
import re
import subprocess
import sys
from operator import attrgetter

import pytest

import monarch_titan as mt
from monarch_titan.cli.main import main
from monarch_titan.config.loader import SECTIONS
from monarch_titan.config.recipes.composition import available, options
from monarch_titan.config.sources import parse
from monarch_titan.control import events
from monarch_titan.launch.contracts import Scheduler
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.options import schedulers, sections
from monarch_titan.options.overlay import apply
from monarch_titan.titan import installed
from monarch_titan.titan.text_loader import LocalTextDataLoader
from tests.support import ROOT

NAMES = {
    "": "load train ConfigError RunFailed __version__ Action Callback MonarchTrainer RecoveryPolicy shared_seed",
    "monitor.summary": "RunSummary",
    "control.events": "from_json",
    "control.requests": "Interrupted",
    "options.sections": "Base FaultTolerance OuterOptimizer Float8Comm Monarch Lighthouse Telemetry Tracker",
    "options.schedulers": "Slurm Ssh Kubernetes SkyPilot Job Tls",
    "options.data": "Source",
    "launch.contracts": "Scheduler CommandFailed",
    "control.contracts": "LaunchError",
    "titan.text_loader": "LocalTextDataLoader LocalTextDataset",
    "titan.byte_tokenizer": "ByteTokenizer",
    "config_registry": "llama3_debug_diloco deepseek_v3_debug_diloco",
}
OPTIONS = {
    sections.Base: """module config flavor attn_backend moe_comm_backend converters model revision train_from_scratch
        optimizer tokenization routing lora.rank lora.alpha lora.targets chat_template""",
    sections.FaultTolerance: """enable semi_sync_method sync_steps num_fragments fragment_update_alpha
        fragment_sync_delay outer_optimizer.lr outer_optimizer.momentum outer_optimizer.nesterov
        outer_optimizer.optimizer outer_optimizer.options process_group replicas_per_region process_group_timeout_ms
        outer_optimizer.ramp_momentum sync_frozen_parameters outer_state outer_optimizer.orthogonalize
        outer_optimizer.orthogonal_gain""",
    sections.Float8Comm: """all_gather reduce_scatter format error_feedback min_numel skip between_replicas
        expert_dispatch""",
    sections.Monarch: """description scheduler num_replicas min_replicas global_batch spares max_replicas
        hosts_per_replica procs_per_host host_check fork_server log_megabytes callbacks callback_options
        controller_address network controller_timeout_seconds target_gpu shard_validation require_gpus too_few_gpus
        compare_replicas max_quorum_wait_seconds state_transport save_inner_optimizer skip_data extra_hosts
        slurm.partition slurm.account slurm.qos slurm.time slurm.constraint slurm.gres slurm.exclusive
        slurm.arguments slurm.setup slurm.srun_arguments slurm.prefix slurm.python
        kubernetes.namespace kubernetes.image kubernetes.resources kubernetes.mount kubernetes.storage
        kubernetes.template kubernetes.kueue_queue kubernetes.pvc kubernetes.grace_seconds kubernetes.backoff_limit
        skypilot.infra skypilot.accelerators skypilot.spot skypilot.image skypilot.task ssh.names ssh.ssh
        job.factory job.python tls.cert tls.key tls.ca
        lighthouse.heartbeat_timeout_ms lighthouse.max_join_wait_ms lighthouse.quorum_tick_ms
        recovery.respawns recovery.max_failures recovery.backoff_seconds recovery.max_backoff_seconds
        recovery.commit_retries recovery.straggler_factor recovery.policy recovery.heal_within_window
        recovery.hang_timeout_seconds recovery.hang_timeout_factor recovery.stall_timeout_seconds
        recovery.copy_interval recovery.copies recovery.max_window_factor recovery.outliers
        recovery.max_spike_steps recovery.max_outage_seconds recovery.max_host_wait_seconds
        faults.mtbf_seconds faults.kinds faults.schedule faults.seed
        telemetry.prometheus telemetry.opentelemetry tracker.replicas""",
}
MEMBERS = {
    "Action": "RESPAWN REALLOCATE GIVE_UP",
    "Callback": """on_begin on_step on_log on_validation on_outer_step on_heal on_end on_failure on_replicas state_dict
        load_state_dict log end_all save_all set_lr_factor lr_factor on_setup""",
    "MonarchTrainer": """Config.based_on Config.build train train_step should_continue_training state_dict
        load_state_dict log end_was_forced context""",
    "RecoveryPolicy": "next",
}
SUMMARY = "read status step steps outer_steps loss mean_validation elapsed tokens_per_second failures replicas"
EVENTS = {
    "RunStarted": """dump_folder num_replicas min_replicas ranks_per_replica steps method sync_steps device versions
        spares rank_tokens notes exportable run_id start_id warnings | step_tokens step_batches has_outer_steps""",
    "LighthouseStarted": "address attempt pid host",
    "LighthouseFailed": "cause",
    "Resumed": "step outer_step replicas ignored notes tokens",
    "Restarted": "source step outer_step replicas stopped",
    "ReplicaStarted": "replica attempt pids actor_pid spare hosts",
    "ReplicaBehind": "replica",
    "ReplicaRejoined": "replica outer_step step source transport",
    "SourceUsed": "replica source step peer transport passed_over",
    "TransportLimited": "replica reason",
    "CheckpointSaved": "replica step outer_step members seconds paused_seconds bytes",
    "UploadStarted": "step bytes",
    "CheckpointUploaded": "step url bytes seconds",
    "UploadFailed": "url error",
    "UploadsRecovered": "url seconds",
    "UploadAwaited": "url",
    "ExportRefused": "replica step reason",
    "CopyRestored": "replica step outer_step",
    "CopiesOff": "replica reason",
    "DataEnded": "replica step",
    "ControllerCutOff": "silent hosts timeout_seconds",
    "ControllerReconnected": "seconds",
    "SpareStarted": "spare pids actor_pid",
    "SpareReady": "spare",
    "SpareLeft": "spare",
    "SpareFailed": "spare rank cause log action",
    "Step": "replica step loss tokens seconds memory float8 loss_tokens grad_norm lr mfu",
    "Validation": "replica step loss loss_tokens",
    "Metrics": "replica step values",
    "RowsLeftOut": "replica rows more why",
    "HostsAwaited": "job number reason",
    "HostsLent": "job number hosts devices",
    "HostsLeftOut": "hosts reason",
    "JobsAwaited": "numbers",
    "JobNotCancelled": "number reason",
    "RdmaUnusable": "hosts reason",
    "Quorum": "replica quorum_id participants healing seconds",
    "OuterStep": """replica outer_step step participants committed contributed seconds bytes error first_batch
        training_seconds seen_batches shard weight steps_cut waiting_seconds update_norm skipped_batches merged""",
    "OutlierFound": "replica step shard values limits in_all action checkpoint",
    "BatchesCleared": "replica shard cause",
    "BatchesSkipped": "replica shard first_batch batches reason places",
    "SpikePersisted": "replica steps shards",
    "ReplicaState": "replica rank outer_step step healed global_parameters outer_optimizer optimizer lr",
    "ReplicasDiffer": "outer_step rank right wrong what",
    "ReplicaSlow": "replica outer_step seconds others cause",
    "ReplicaReplaced": "replica speed windows",
    "WriteFailed": "replica step error again",
    "ReplicaFailed": """replica attempt rank step cause log action last_lines blame awaits_peer place suspect
        seconds_left""",
    "RepeatEnded": "place outcome",
    "ReplicaLost": "replica failures cause",
    "ReplicaLeft": "replica attempt moves",
    "Scaled": "from_replicas to_replicas reason",
    "ReplicaFinished": "replica step outer_step",
    "FaultInjected": "replica rank step pid signal",
    "ObserverFailed": "observer error",
    "RunEnding": "reason",
    "RunFinished": "status seconds reason",
    "CheckpointDamaged": "replica step reason",
    "DownloadStarted": "step url bytes",
    "DownloadFailed": "url error",
    "CheckpointDownloaded": "step seconds",
    "BucketNotFreed": "url reason",
    "HostsChanged": "hosts state owner reason failures paid",
    "OutageBegan": "reason limit_seconds",
    "JobsKept": "numbers seconds",
    "FallbackUsed": "hosts subject reason",
    "CodeWarning": "reason",
    "ValidationSkipped": "replica step error is_share",
    "DataWarning": "reason where",
    "GpusIdle": "host gpus ranks",
    "DataLeft": "replica",
    "OnEndMissed": "replicas callbacks",
    "StepPadded": "replica step shard first_batch tokens idle_ranks",
}
"""Stored lines may lack the fields after the bar."""
GROUPS = {
    "cluster": "kubernetes local skypilot slurm",
    "data": "c4 local_text",
    "float8": "dense emulated linear off on",
    "float8_comm": "off on sharded",
    "model": """deepseek_v3_16b deepseek_v3_671b deepseek_v3_debug gpt_oss_120b gpt_oss_20b gpt_oss_debug llama3_405b
        llama3_70b llama3_8b llama3_debug qwen3_30b_a3b qwen3_32b qwen3_debug qwen3_moe_debug smollm2_135m""",
    "replicas": "16x8 32x8 2x1 2x16x8 2x2 3x2 4x2x8 4x32x8 4x4x8 4x8 8x16x8",
}
COMMANDS = [
    "train FILE a=b",
    "validate FILE a=b",
    "convert old.toml -o new.toml",
    "recipes",
    "recipes show NAME cluster=slurm",
    "recipes copy NAME new.toml cluster=slurm",
    "demo",
    "chaos FILE --mtbf 60 --minutes 30 a=b",
    "scale outputs 2",
    "report outputs",
    "completion bash",
    "train FILE --dry-run",
    "plan FILE --gpu H100 --hosts 4 --network 100 --speed 900 --recovery 60 a=b",
    "status outputs",
    "check --accelerators 8 -o check.json",
    "demo --gpu a=b",
    "stop outputs",
    "attach outputs",
    "dashboard outputs --host 127.0.0.1 --port 8000",
    "logs outputs --replica 0 --rank 1 -f",
    "report outputs -o run.html",
    "join outputs",
    *(f"{command} --model NAME --data PATH a=b" for command in ("train", "validate", "plan", "manifests", "chaos")),
    "recipes show --model NAME --data PATH",
    "recipes copy --model NAME --data PATH new.toml",
    "plan FILE --host-mtbf-days 30",
    "manifests FILE --storage a=b",
    "check FILE --output check.json a=b",
    "convert old.toml --output new.toml",
    "logs outputs --follow",
    "report outputs --output run.html",
    "export outputs --step 8 -o model --dtype bfloat16",
    "export outputs --output model --dtype float16",
    "export outputs --dtype float32",
    "completion zsh",
    "completion fish",
    "validate FILE --all",
    "plan FILE --disk 2 --rates host.json --rates cluster.json",
    "check --table",
    "export outputs --weights-only",
    "export s3://bucket/run --step 8 -o model",
    "demo --damage",
    "branch outputs new --step 8",
    "plan FILE --repair-days 2",
    "export outputs --for-torchtitan --step 8 -o folder",
]
RECIPES = """deepseek_v3_16b_float8 deepseek_v3_671b_float8 deepseek_v3_debug deepseek_v3_debug_float8 diloco_case_study
    gpt_oss_120b_diloco gpt_oss_20b_diloco gpt_oss_debug llama3_405b llama3_70b_diloco llama3_8b_diloco
    llama3_debug qwen3_30b_a3b_diloco qwen3_32b_diloco qwen3_debug qwen3_moe_debug smollm2_135m
    deepseek_v3_671b_float8_1024 deepseek_v3_16b_float8_mi325x llama3_8b_mi325x llama3_8b_faults_mi300x
    llama3_8b_faults_mi355x deepseek_v3_671b_float8_1024_sync"""


@pytest.mark.parametrize("module", NAMES)
def test_names(module):
    found = importlib.import_module(f"monarch_titan.{module}".rstrip("."))
    assert all(hasattr(found, name) for name in NAMES[module].split())


def test_manual_lists_these_names():
    page = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    table = page.partition("## What is public")[2].partition("\n## ")[0]
    rows = [row.split("|")[1:3] for row in table.splitlines() if row.startswith("| ")][1:]
    listed = {"".join(re.findall(r"`(.*?)`", module)): re.findall(r"`(.*?)`", names) for module, names in rows}
    assert listed == {module: names.split() for module, names in NAMES.items()}


@pytest.mark.parametrize("section", OPTIONS, ids=lambda section: section.__name__)
def test_options(section):
    """Each option can be read in Python and set in a file."""
    (name,) = [name for name, kind in SECTIONS.items() if kind is section]
    for path in OPTIONS[section].split():
        value = attrgetter(path)(section())
        given = parse(f"{name}.{path} = {json.dumps('null' if value is None else value)}", "run.toml")
        expected = section()
        if path == "outer_optimizer.momentum":  # one that is set has no ramp
            expected.outer_optimizer.ramp_momentum = False
        assert apply(section(), given.value[name]) == expected


@pytest.mark.parametrize("name", MEMBERS)
def test_members(name):
    assert all(attrgetter(member)(getattr(mt, name)) for member in MEMBERS[name].split())


def test_resources_of_the_controllers_pod():
    config = mt.load("llama3_debug", "monarch.kubernetes.controller_resources.memory=16Gi")
    assert config.monarch.kubernetes.controller_resources["memory"] == "16Gi"


def test_attributes_of_a_config_error():
    assert {"option", "related", "where", "message"} <= set(dir(mt.ConfigError("wrong")))


def test_options_of_local_text(write):
    sources = '[[data.sources]]\npath = "a.bin"\nweight = 2.0\nencoding = "latin-1"\ndtype = "uint16"'
    sources += '\n[[data.sources]]\npath = "b.jsonl"\ntext_field = "body"'
    write("b.jsonl", '{"body": "some text"}\n')
    write("a.bin", "ab" * 10_000)
    model = 'hf_assets_path = "byte_tokenizer"\ntorchtitan.module = "llama3"\ntorchtitan.config = "llama3_debugmodel"'
    file = write("run.toml", f'{model}\ndataloader.encoding = "utf-8"\n{sources}')
    dataloader = mt.load(file, "dataloader.text_field=story", "dataloader.dtype=uint32").dataloader
    source, table = dataloader.sources
    assert (dataloader.text_field, dataloader.dtype, table.text_field) == ("story", "uint32", "body")
    assert (source.path, source.weight, source.encoding, source.dtype) == ("a.bin", 2, "latin-1", "uint16")


def test_loader_of_local_text_takes_infinite_on_every_torchtitan():
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Once(LocalTextDataLoader.Config):
        infinite: bool = False

    config = mt.load("llama3_debug")
    assigned = LocalTextDataLoader.Config()
    assigned.infinite = False
    replaced = dataclasses.replace(LocalTextDataLoader.Config(), infinite=False)
    for config.dataloader in (LocalTextDataLoader.Config(infinite=False), assigned, replaced, Once()):
        assert installed.titan_options(config).data.infinite is config.dataloader.infinite is False
    config.dataloader = Once(infinite=True)
    assert installed.titan_options(config).data.infinite is True


def test_methods_that_a_scheduler_of_another_package_needs():
    """Such a scheduler has only these, so the protocol must not gain any."""
    names = {name for name in vars(Scheduler) if not name.startswith("_")}
    assert names == {"requests_gpus", "submit", "pending_reason", "seconds_left", "cancel", "dry_run"}


def test_names_of_schedulers():
    assert {"local", "slurm", "allocation", "ssh", "kubernetes", "skypilot", "monarch"} <= set(schedulers.BUILT_IN)


def test_summary_of_a_run():
    assert set(SUMMARY.split()) <= set(dir(RunSummary()))


@pytest.mark.parametrize("event", EVENTS)
def test_events(event):
    name = re.sub(r"(?<=.)([A-Z])", r"_\1", event).lower()
    stored, _, newer = EVENTS[event].partition("|")
    read = events.from_json(json.dumps({"time": 1.0, "event": name, **{field: {} for field in stored.split()}}))
    assert type(read) is getattr(events, event)
    assert {*stored.split(), *newer.split()} <= {field.name for field in dataclasses.fields(read)}


def test_module_that_a_host_runs(tmp_path):
    command = [sys.executable, "-m", "monarch_titan.host.host_agent", str(tmp_path / "missing"), "job"]
    agent = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert agent.returncode == 1 and "cannot find the run's folder" in agent.stdout


@pytest.mark.parametrize("command", COMMANDS)
def test_commands(command, monkeypatch):
    called = []
    monkeypatch.setattr("monarch_titan.cli.main.guarded", lambda verb, options: called.append(verb) or 0)
    assert main(command.split()) == 0 and len(called) == 1


def test_version_flag(capsys):
    with pytest.raises(SystemExit):
        main(["--version"])
    assert capsys.readouterr().out == f"monarch-titan {mt.__version__}\n"


def test_recipes():
    assert set(RECIPES.split()) <= {recipe.name for recipe in available()}
    assert all(set(names.split()) <= set(options()[group]) for group, names in GROUPS.items())


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write a file into the working directory, which is also searched for recipes."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MONARCH_TITAN_RECIPES", str(tmp_path))

    def write(name, text):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        return tmp_path / name

    return write

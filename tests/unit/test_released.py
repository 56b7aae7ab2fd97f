"""Programs, files and commands of the released commits keep working.

These are 3c8985f, f89a996, 84bb2be, d2270ae, 1baaa91d, 11c887a7, 5b9aeb1b and 267767a0.
"""

from __future__ import annotations

import dataclasses
import importlib
import json
import pickle
import re
import subprocess
import sys
import tomllib
from operator import attrgetter

import pytest

import monarch_titan as mt
from monarch_titan import cli, titan
from monarch_titan.config.convert import convert
from monarch_titan.config.loader import SECTIONS, find
from monarch_titan.config.recipes import available, options, show
from monarch_titan.config.sources import parse
from monarch_titan.control import events
from monarch_titan.launch.contracts import Scheduler
from monarch_titan.monitor.summary import RunSummary
from monarch_titan.options import schedulers, sections
from monarch_titan.options.overlay import apply
from monarch_titan.released import MOVED, RENAMED
from tests.support.titan import model_of

NAMES = {
    "monarch_titan": "load train ConfigError RunFailed __version__ Action Callback MonarchTrainer RecoveryPolicy",
    "monarch_titan.config.loader": "load",
    "monarch_titan.control.recovery": "Action RecoveryPolicy",
    "monarch_titan.control.requests": "Interrupted",
    "monarch_titan.control.folder.requests": "Interrupted",
    "monarch_titan.errors": "ConfigError RunFailed",
    "monarch_titan.launch.contracts": "Scheduler CommandFailed",
    "monarch_titan.control.contracts": "LaunchError",
    "monarch_titan.monitor.summary": "RunSummary",
    "monarch_titan.options.data": "Source",
    "monarch_titan.options.sections": """Base OuterOptimizer FaultTolerance Float8Comm Lighthouse Monarch Telemetry
        Tracker""",
    "monarch_titan.titan.byte_tokenizer": "ByteTokenizer",
    "monarch_titan.titan.text_loader": "LocalTextDataLoader LocalTextDataset",
    "monarch_titan.training.callbacks": "Callback",
    "monarch_titan.config.sections": "Base OuterOptimizer FaultTolerance Float8Comm Lighthouse Monarch",
    "monarch_titan.config_registry": "llama3_debug_diloco deepseek_v3_debug_diloco",
    "monarch_titan.control.controller": "RunFailed",
    "monarch_titan.control.events": "from_json",
    "monarch_titan.options.schedulers": "Slurm Hosts Ssh Kubernetes SkyPilot Job Tls",
    "monarch_titan.control.signals": "Interrupted",
    "monarch_titan.data.byte_tokenizer": "ByteTokenizer",
    "monarch_titan.data.local_text": "LocalTextDataLoader LocalTextDataset",
    "monarch_titan.options.errors": "ConfigError",
    "monarch_titan.options.watching": "Telemetry Tracker",
    "monarch_titan.view.summary": "RunSummary",
    "monarch_titan.train": "__name__",
    "monarch_titan.run": "train ConfigError Interrupted RunFailed",
    "monarch_titan.training.data": "LocalTextDataLoader",
    "monarch_titan.training.tokenizer": "ByteTokenizer",
    "monarch_titan.training.trainer": "MonarchTrainer",
}
OPTIONS = {
    sections.Base: """module config flavor attn_backend moe_comm_backend converters model revision train_from_scratch
        optimizer tokenization muon_dtype muon_split_qkv find_boundaries routing lora.rank lora.alpha lora.targets
        chat_template""",
    sections.FaultTolerance: """enable semi_sync_method sync_steps num_fragments fragment_update_alpha
        fragment_sync_delay outer_optimizer.lr outer_optimizer.momentum outer_optimizer.nesterov
        outer_optimizer.optimizer outer_optimizer.options process_group replicas_per_region process_group_timeout_ms
        outer_optimizer.ramp_momentum align_windows weigh_by_tokens seed_per_replica sync_frozen_parameters
        outer_state outer_optimizer.orthogonalize outer_optimizer.orthogonal_gain""",
    sections.Float8Comm: """all_gather reduce_scatter replicas dispatch format error_feedback min_numel skip
        between_replicas expert_dispatch""",
    sections.Monarch: """description scheduler address gpu num_replicas min_replicas global_batch share_validation
        spares max_replicas hosts_per_replica procs_per_host host_check fork_server check_replicas log_megabytes
        quorum_timeout_seconds callbacks callback_options slurm.partition slurm.account slurm.qos slurm.time
        slurm.constraint slurm.gres slurm.exclusive slurm.arguments slurm.setup kubernetes.namespace kubernetes.image
        kubernetes.resources kubernetes.queue kubernetes.claim kubernetes.mount kubernetes.storage kubernetes.template
        skypilot.infra skypilot.accelerators skypilot.spot skypilot.image skypilot.task hosts.names hosts.ssh tls.cert
        tls.key tls.ca lighthouse.heartbeat_timeout_ms lighthouse.join_timeout_ms lighthouse.quorum_tick_ms
        recovery.respawns recovery.max_failures recovery.backoff_seconds recovery.max_backoff_seconds
        recovery.commit_retries recovery.hang_seconds recovery.hang_steps recovery.straggler_factor
        recovery.pause_seconds recovery.policy faults.mtbf_seconds faults.kinds faults.schedule faults.seed
        telemetry.prometheus telemetry.opentelemetry tracker.replicas controller_address network
        controller_timeout_seconds target_gpu shard_validation require_gpus compare_replicas max_quorum_wait_seconds
        kubernetes.kueue_queue kubernetes.pvc kubernetes.grace_seconds kubernetes.backoff_limit ssh.names ssh.ssh
        lighthouse.max_join_wait_ms recovery.heal_within_window recovery.hang_timeout_seconds
        recovery.hang_timeout_factor recovery.stall_timeout_seconds recovery.copy_interval recovery.copies
        state_transport save_inner_optimizer slurm.srun_arguments slurm.prefix slurm.python
        job.factory job.python recovery.max_window_factor skip_data filter_validation_files recovery.outliers
        recovery.max_spike_steps extra_hosts recovery.max_outage_seconds recovery.max_host_wait_seconds""",
}
METHODS = {
    "Action": "START RESPAWN REALLOCATE GIVE_UP",
    "Callback": """on_begin on_step on_log on_validation on_outer_step on_heal on_end on_failure on_replicas state_dict
        load_state_dict log end_all save_all set_lr_factor lr_factor on_setup""",
    "MonarchTrainer": """Config.based_on train train_step should_continue_training state_dict load_state_dict log
        batch_generator close has_user_code must_save_now end_here set_last_step state_fault membership
        end_was_forced callbacks context manager place replica_checkpoints reports_loss""",
    "RecoveryPolicy": "next delay own load_policy window_factor",
}
METHODS_BY_VERSION = {"v3": "forward_backward_step post_dataloading_process", "v4": "engine_cls.forward_backward"}
SUMMARY = """all_failures data_ended elapsed failures finished lighthouse_failures loss loss_phrase mean_loss
    mean_validation method notes outer_steps participants parts read remaining_seconds replicas resumed rows_left_out
    seconds_at spares started status step steps tokens_per_second training validation all_committed_tokens
    checkpoints committed_tokens copies_off is_back_at_once read_earlier_parts skipped_rows transport_limits outliers
    readings all_hours fallbacks hosts hours losses outage skipped_validations sync_steps validations repeats"""
EVENTS = {
    "RunStarted": """dump_folder num_replicas min_replicas ranks_per_replica steps method sync_steps device versions
        spares rank_tokens notes exportable run_id start_id warnings""",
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
}
GROUPS = {
    "cluster": "kubernetes local skypilot slurm",
    "common": "compiled debug full",
    "data": "c4 local_text",
    "float8": "dense emulated linear off on",
    "float8_comm": "off on sharded",
    "model": """deepseek_v3_16b deepseek_v3_671b deepseek_v3_debug gpt_oss_120b gpt_oss_20b gpt_oss_debug llama3_405b
        llama3_70b llama3_8b llama3_debug qwen3_30b_a3b qwen3_32b qwen3_debug qwen3_moe_debug smollm2_135m""",
    "replicas": "2x1 2x16x8 2x2 3x2 4x2x8 4x32x8 4x4x8 4x8 8x16x8",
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
    "plan FILE --gpu H100 --hosts 4 --network 100 --days 30 --speed 900 --recovery 60 a=b",
    "render FILE a=b",
    "check --accelerators 8 -o check.json",
    "demo --gpu a=b",
    "stop outputs",
    "attach outputs",
    "dashboard outputs --host 127.0.0.1 --port 8000",
    "logs outputs --replica 0 --rank 1 -f",
    "report outputs -o run.html",
    "host outputs",
    "join outputs",
    *(f"{command} --model NAME --data PATH a=b" for command in ("train", "validate", "plan", "manifests", "chaos")),
    "recipes show --model NAME --data PATH",
    "recipes copy --model NAME --data PATH new.toml",
    "train FILE --d",
    "plan FILE --host-mtbf-days 30",
    *(f"plan FILE {flag} 2" for flag in ("--da", "--d", "--host", "--hos", "--ho")),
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
    "plan FILE --r 60",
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
    deepseek_v3_671b_float8_1024 deepseek_v3_16b_float8_mi325x llama3_8b_mi325x"""


@pytest.mark.parametrize("module", NAMES)
def test_names(module):
    assert all(hasattr(importlib.import_module(module), name) for name in NAMES[module].split())


@pytest.mark.parametrize("section", OPTIONS, ids=lambda section: section.__name__)
def test_options(section):
    """Each option can be read in Python and set in a file."""
    (name,) = [name for name, kind in SECTIONS.items() if kind is section]
    for path in OPTIONS[section].split():
        value = attrgetter(path)(section())
        given = parse(f"{name}.{path} = {json.dumps('null' if value is None else value)}", "old.toml")
        expected = section()
        if path == "outer_optimizer.momentum":  # one that is set has no ramp
            expected.outer_optimizer.ramp_momentum = False
        assert apply(section(), given.value[name]) == expected


@pytest.mark.parametrize("name", METHODS)
def test_methods(name):
    assert all(attrgetter(*METHODS[name].split())(getattr(mt, name)))


def test_trainers_methods_of_this_torchtitan():
    assert all(attrgetter(name)(mt.MonarchTrainer) for name in METHODS_BY_VERSION[titan.version()].split())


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
    """A line of ``events.jsonl`` with the released name and fields can be read, so newer fields have defaults."""
    name, fields = re.sub(r"(?<=.)([A-Z])", r"_\1", event).lower(), {field: {} for field in EVENTS[event].split()}
    read = events.from_json(json.dumps({"time": 1.0, "event": name, **fields}))
    assert type(read) is getattr(events, event)
    assert fields.keys() <= {field.name for field in dataclasses.fields(read)}


@pytest.mark.parametrize("module", ["actors.host", "actors.host_agent", "host.host_agent"])
def test_module_that_a_queued_job_runs(module, tmp_path):
    command = [sys.executable, "-m", f"monarch_titan.{module}", str(tmp_path / "missing"), "job"]
    agent = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert agent.returncode == 1 and "cannot find the run's folder" in agent.stdout


@pytest.mark.parametrize("command", COMMANDS)
def test_commands(command, monkeypatch):
    called = []
    monkeypatch.setattr(cli, "guarded", lambda verb, options: called.append(verb) or 0)
    assert cli.main(command.split()) == 0 and len(called) == 1


def test_version_flag(capsys):
    with pytest.raises(SystemExit):
        cli.main(["--version"])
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


@pytest.mark.parametrize(("first", "second"), [*RENAMED.items(), *((new, old) for old, new in RENAMED.items())])
def test_later_source_wins_under_either_name(write, first, second):
    new = RENAMED.get(first, first)
    write("base.toml", f"{first} = 1")
    file = write("run.toml", f'extends = "base.toml"\n{second} = 2')
    assert find(file).plain() == tomllib.loads(f"{new} = 2")
    assert find(file, [f"{first}=3"]).plain() == tomllib.loads(f"{new} = 3")


def test_both_names_in_one_file_are_refused(write):
    write("both.toml", '[monarch]\ntarget_gpu = "H100"\ngpu = "H200"')
    write("both.yaml", "monarch: {gpu: H100, target_gpu: H200}")
    for name, where in (("both.toml", "both.toml:3"), ("both", "recipe both")):
        with pytest.raises(mt.ConfigError) as error:
            find(name)
        assert str(error.value) == f"{where}: monarch.gpu is the old name of monarch.target_gpu; set only one of them."


def test_message_has_the_new_name_and_the_line_of_the_old_one(write):
    with pytest.raises(mt.ConfigError, match=r"old.toml:2: monarch.ssh.names must be a list"):
        mt.load(write("old.toml", "[monarch.hosts]\nnames = 3"))


def test_old_scheduler_from_the_environment(write, monkeypatch):
    monkeypatch.setenv("SCHEDULER", "hosts")
    write("old.yaml", "monarch:\n  scheduler: ${oc.env:SCHEDULER}")
    file = write("old.toml", 'monarch.scheduler = "${oc.env:SCHEDULER}"')
    shown = write("shown.toml", show("old"))
    assert find(file).plain() == find("old").plain() == find(shown).plain() == {"monarch": {"scheduler": "ssh"}}


def test_recipes_keep_their_precedence_and_interpolations(write):
    write("cluster/site.yaml", "# @package monarch\ngpu: H100\nhosts: {names: [a]}")
    write("mine.yaml", "defaults: [llama3_8b_diloco, _self_]\nmonarch: {gpu: H200, ssh: {ssh: [rsh]}}")
    assert find("llama3_8b_diloco", ["cluster=site"]).plain()["monarch"]["target_gpu"] == "MI325X"
    write("top.yaml", "defaults: [mine, _self_]\nmonarch:\n  description: on ${monarch.gpu}")
    monarch = tomllib.loads(show("top", {"cluster": "site"}))["monarch"]
    assert (monarch["target_gpu"], monarch["description"]) == ("H200", "on H200")
    assert monarch["ssh"] == {"names": ["a"], "ssh": ["rsh"]}
    assert not {"gpu", "hosts"} & monarch.keys()


def test_legacy_file_is_converted_to_new_names(write):
    model = '[model]\nname = "llama3"\nflavor = "debugmodel"\n'
    monarch = '[monarch]\nscheduler = "hosts"\ngpu = "H100"  # rented\n[monarch.hosts]\n# rack 1\nnames = ["a"]\n'
    text = convert(write("old.toml", model + monarch))
    assert 'scheduler = "ssh"\ntarget_gpu = "H100"  # rented\n' in text
    assert '[monarch.ssh]\n# rack 1\nnames = ["a"]\n' in text


@pytest.mark.parametrize(("old", "new"), RENAMED.items())
def test_old_names_in_python(old, new):
    top, *inner, old = old.split(".")
    kind = type(getattr(SECTIONS[top](), *inner)) if inner else SECTIONS[top]
    expected, assigned = kind(**{new.rpartition(".")[2]: 7}), kind()
    setattr(assigned, old, 7)
    assert expected == assigned == kind(**{old: 7}) == dataclasses.replace(kind(), **{old: 7}) != kind()
    assert getattr(pickle.loads(pickle.dumps(expected)), old) == 7
    assert old not in dataclasses.asdict(expected)
    with pytest.raises(AttributeError):
        assigned.misspelled = 7


def test_old_scheduler_in_python():
    monarch = sections.Monarch()
    monarch.scheduler = monarch.description = "hosts"
    assert (monarch.scheduler, monarch.description) == ("ssh", "hosts")
    assert sections.Monarch(scheduler="hosts").scheduler == "ssh"


@pytest.mark.parametrize("slots", [False, True])
def test_policy_that_redefines_an_old_field(slots):
    @dataclasses.dataclass(kw_only=True, slots=slots)
    class Patient(mt.RecoveryPolicy):
        hang_seconds: float = 99.0

    assert Patient().hang_timeout_seconds == 99
    assert Patient(hang_timeout_seconds=5).hang_seconds == 5
    assert dataclasses.replace(Patient(hang_steps=2), hang_seconds=5).hang_timeout_factor == 2
    assert dataclasses.asdict(Patient()).keys() == dataclasses.asdict(mt.RecoveryPolicy()).keys()


def test_policy_with_old_constructor_and_method():
    class Patient(mt.RecoveryPolicy):
        def __init__(self, hang_seconds):
            super().__init__(pause_seconds=2 * hang_seconds)

        def own(self):
            return mt.RecoveryPolicy(hang_seconds=super().own().pause_seconds)

    assert Patient(hang_seconds=4).load_policy().hang_timeout_seconds == 8


@pytest.mark.until(3, "later releases have no parser of flags")
def test_old_flags_of_torchtitan():
    from torchtitan.config import ConfigManager

    flags = """--module monarch_titan --config llama3_debug_diloco --monarch.check_replicas outer_step
        --float8_comm.no-replicas --float8-comm.dispatch --monarch.recovery.hang-seconds=3 --monarch.scheduler hosts
        --monarch.hosts.names a,b --monarch.description hosts"""
    config = ConfigManager().parse_args(flags.split())
    monarch = config.monarch
    assert config.float8_comm == sections.Float8Comm(expert_dispatch=True)
    assert (monarch.compare_replicas, monarch.recovery.hang_timeout_seconds) == ("outer_step", 3)
    assert (monarch.scheduler, monarch.ssh.names, monarch.description) == ("ssh", ["a", "b"], "hosts")


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("host host", "join host"),
        ("render FILE", "manifests FILE"),
        ("plan FILE --day 3 --host=2", "plan FILE --host-mtbf-days 3 --hosts 2"),
        ("plan FILE --re 9", "plan FILE --recovery 9"),
        ("plan FILE --ho 2", "plan FILE --host-mtbf-days 150 --hosts 2"),
    ],
)
def test_old_command_is_the_new_one(old, new, monkeypatch):
    monkeypatch.setattr(cli, "guarded", lambda verb, options: vars(options) | {"command_parser": None})
    assert cli.main(old.split()) == cli.main(new.split())


def test_each_old_module_is_the_new_one():
    moved = {old: new for old, new in MOVED.items() if not re.search(r"\.v[34]\.", new)}  # these need their version
    assert "monarch_titan.checkpoints.saved.run" in moved
    assert [old for old, new in moved.items() if importlib.import_module(old) is not importlib.import_module(new)] == []


def test_old_module_can_be_the_first_import_of_a_program():
    code = "from monarch_titan.view.summary import RunSummary; print(RunSummary.__module__)"
    assert (
        subprocess.check_output([sys.executable, "-c", code], text=True, timeout=60)
        == "monarch_titan.monitor.summary\n"
    )


def test_stored_overrides_of_a_moved_module_are_dropped():
    """A program that trained one configuration twice on a CPU has them in its config.toml."""
    config = mt.load("llama3_debug", "override.imports=[monarch_titan.training.cpu.sdpa_attention,mine.attention]")
    assert config.override.imports == ["mine.attention"]


@pytest.mark.parametrize("model", ["llama3", "deepseek_v3"])
def test_torchtitans_debug_models_under_this_packages_name(model):
    config = mt.load("llama3_debug", "torchtitan.module=monarch_titan", f"torchtitan.config={model}_debugmodel")
    options = model_of(config)
    assert type(options).__module__ == f"torchtitan.models.{model}.model"

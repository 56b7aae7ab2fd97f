"""``validate`` and ``--dry-run`` refuse a start exactly when ``train`` does, and write nothing."""

import random
import shutil

import pytest

from monarch_titan import load
from monarch_titan.cli import main
from monarch_titan.errors import ConfigError
from monarch_titan.finished import AlreadyFinished
from monarch_titan.prepare import prepare
from tests.support.threads.run import CHECKPOINTS, CONFIG, SYNCHRONOUS, WITHOUT_PEERS
from tests.unit.resume.test_finished import files
from tests.unit.resume.test_phases import DATA_ANEW, ENDS, KEPT, PHASE, TEXTS, write_texts

pytestmark = pytest.mark.slow

CHANGES = (
    *("training.steps=4", "training.steps=16", "training.steps=16", "training.steps=200", "optimizer.lr=0.5"),
    *("checkpoint.load_step=4", "checkpoint.load_step=7", "monarch.skip_data=[4,2]", "monarch.skip_data=[5,2]"),
    *(DATA_ANEW, PHASE[0], "checkpoint.exclude_from_loading=[optimizer]", "lr_scheduler.total_steps=8"),
    *("monarch.num_replicas=1", "monarch.num_replicas=3", "monarch.callbacks=[]", "checkpoint.folder=other"),
    *("optimizer.param_groups.0.optimizer_kwargs.amsgrad=true", "checkpoint.last_save_model_only=true"),
    *("checkpoint.load_only=true", "fault_tolerance.sync_steps=2", "training.seq_len=16"),
)

DRAWS = 8


def drawn_run(run, chance, folder):
    """Train a run, and return its options."""
    texts = TEXTS, write_texts(folder)
    data = chance.choice([(), texts, (*texts, "dataloader.infinite=false", "training.steps=90")])
    options = [*chance.choice([KEPT, ENDS]), *chance.choice([(), (SYNCHRONOUS,), WITHOUT_PEERS]), *data]
    if chance.random() < 0.3:
        run.before(step=2, replica=0, do=run.stop)
    run.train(*options)
    if chance.random() < 0.2:
        for file in run.folder.glob("replica_*/checkpoint/step-*/seal-0.json"):
            file.write_text("{")
    return options


def refusal_of_train(options):
    try:
        with prepare(load(CONFIG, *options), []):
            return ""
    except AlreadyFinished:
        return ""
    except ConfigError as error:
        return error.message


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.ci(case="[0]")
@pytest.mark.ci(case="[1]")
def test_all_commands_refuse_the_same_starts(run, tmp_path, capfd, seed):
    chance = random.Random(seed)
    trained = [f"dump_folder='{run.folder}'", CHECKPOINTS, *drawn_run(run, chance, tmp_path)]
    before = files(run)
    shutil.copytree(run.folder, backup := tmp_path / "backup")
    for changes in [["training.steps=1"], [], *(chance.sample(CHANGES, chance.randint(1, 3)) for _ in range(DRAWS))]:
        options = [*trained, *changes]
        capfd.readouterr()
        codes = [main([*command, str(CONFIG), *options]) for command in (["validate"], ["train", "--dry-run"])]
        errors = capfd.readouterr().err
        assert files(run) == before, changes
        refusal = refusal_of_train(options)
        assert codes == [2 * bool(refusal)] * 2 and errors.count(refusal.rstrip(".")) >= 2, (changes, refusal, errors)
        shutil.rmtree(run.folder)
        shutil.copytree(backup, run.folder)

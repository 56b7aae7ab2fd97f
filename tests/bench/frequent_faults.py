"""A day of the two recipes with injected failures, simulated, beside jobs that restart as a whole."""

from statistics import fmean

from monarch_titan.config.recipes.composition import compose
from monarch_titan.control.events import HostsLeftOut, ReplicaFailed, ReplicaLost
from tests.bench.common import Tables, spread
from tests.simulators.month.case import HOUR, Case
from tests.simulators.month.faults import FIRST, frequent
from tests.simulators.month.replay import Replay
from tests.simulators.month.rivals import fastest

RECIPES = ("llama3_8b_faults_mi300x", "llama3_8b_faults_mi355x")
SCHEDULERS = {"slurm": "batch", "kubernetes": "pods"}
SEEDS = range(10)
BAD_MACHINE = 3
BAD_FACTOR = 10


def exclusions(run):
    """Return machine -> the time at which it was first excluded."""
    events = reversed(run.events(HostsLeftOut))
    return {run.site.machines.index(host): time for time, event in events for host in event.hosts}


def measure(recipe):
    """Return the rows of a recipe's table."""
    monarch = compose(recipe)["monarch"]
    scheduler = SCHEDULERS[monarch["scheduler"]]
    case = Case(replicas=monarch["num_replicas"], hosts=1, surplus=0, days=1, scheduler=scheduler).planned(recipe)
    seconds = monarch["faults"]["mtbf_seconds"]
    days = [frequent(case, seed, seconds) for seed in SEEDS]
    runs = [Replay(case, faults, seed) for seed, faults in enumerate(days)]
    bad = [exclusions(Replay(case, frequent(case, seed, seconds, {BAD_MACHINE: BAD_FACTOR}), seed)) for seed in SEEDS]
    hours = [(each[BAD_MACHINE] - FIRST) / HOUR for each in bad if BAD_MACHINE in each]
    rows = {
        "a replica's return, s": round(case.build + case.heal),
        "failures in a day": spread([len(run.events(ReplicaFailed)) for run in runs], 0),
        "runs that end, or give a replica up": sum(bool(run.failure or run.events(ReplicaLost)) for run in runs),
        "runs that exclude a healthy host": sum(bool(exclusions(run)) for run in runs),
        f"runs that exclude a host with {BAD_FACTOR} times the failures": len(hours),
        "hours until then": spread(hours) if hours else "",
        "useful share": f"{fmean(run.paid_share for run in runs):.1%}",
    }
    for pause in (30, case.build + case.heal):
        rival = fastest(case)._replace(pause=pause)
        share = fmean(rival.paid_share(case, faults) for faults in days)
        rows[f"useful share if the whole job restarts in {pause:.0f} s"] = f"{share:.1%}"
    return rows


def main():
    table = Tables(__spec__.name)
    for recipe in RECIPES:
        table.begin("what", f"in {len(SEEDS)} runs", title=recipe)
        for row in measure(recipe).items():
            table.row(*row)


if __name__ == "__main__":
    main()

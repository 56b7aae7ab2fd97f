"""A job and its cluster."""

from dataclasses import dataclass, replace

HOUR = 3600
DAY = 24 * HOUR


@dataclass(frozen=True, kw_only=True)
class Case:
    """Times are in seconds. Their defaults are round figures for tests; ``planned`` replaces them by ``plan``'s."""

    replicas: int = 8
    hosts: int = 16
    ranks: int = 8
    """Of each host, which has 8 GPUs."""
    surplus: int = 4
    """The machines beyond those of the replicas."""
    extra_hosts: int = 0
    spares: int = 0
    min_replicas: int | None = None
    days: float = 30
    load_step: int = 0
    lacking: int = 0
    continues: bool = False
    """Whether the same command has trained before this start."""

    scheduler: str = "batch"
    """``batch`` as SLURM, ``pods`` as Kubernetes, ``ssh``, or ``allocation``."""
    absent: frozenset = frozenset()
    """The numbers of the machines that an allocation has not got."""
    drains: bool = True
    """Whether the site stops scheduling on a machine 5 minutes after its GPU has failed."""
    limit: float | None = None
    wait: float = 0
    """The mean wait of a job in the queue. With a queue, only the machines of running jobs are paid."""

    step: float = 9.1
    sync_steps: int = 20
    efficiency: float = 0.992
    """The share of training that is left after outer steps, copies and checkpoints."""
    build: float = 120
    heal: float = 54.6
    load: float = 84
    save: float = 60

    @property
    def needed(self):
        return self.replicas * self.hosts

    @property
    def machines(self):
        return self.needed + self.surplus

    @property
    def hang(self):
        """The time until a hung replica is killed, with the default options."""
        return max(10, 10 * self.step) + 2 * self.step + 8

    def planned(self, recipe):
        """Return this case with the times that ``plan`` predicts for a recipe on its replicas and hosts."""
        from monarch_titan.config.loader import load
        from monarch_titan.config.resolve import resolving
        from monarch_titan.estimate.plan import PlanAssumptions, plan

        layout = f"monarch.num_replicas={self.replicas}", f"monarch.hosts_per_replica={self.hosts}"
        with resolving(load(recipe, *layout), bucket=False) as resolved:
            job = plan(resolved.config, gpu=None, hosts=None, assumed=PlanAssumptions())
        return replace(
            self,
            step=job.step,
            sync_steps=job.sync_steps,
            efficiency=job.efficiency,
            build=job.absence,
            heal=job.copying,
            load=job.loading,
            save=job.writing,
        )

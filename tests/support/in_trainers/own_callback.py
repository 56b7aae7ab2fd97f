"""A callback for test_callbacks.py."""

import monarch_titan as mt


class Plan(mt.Callback):
    """Counts outer steps; single replicas have all of them do something at some."""

    def __init__(self, slower: int, saves: int, ends: int) -> None:
        self.plan = {slower: lambda: self.set_lr_factor(0.5), saves: self.save_all, ends: self.end_all}
        self.count = 0

    def on_outer_step(self, outer_step):
        self.count += 1
        self.log(count=self.count, outer_step=outer_step)
        if self.trainer.context.replica == outer_step % 3:
            self.plan.get(outer_step, lambda: None)()

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        self.count = state["count"]


class FirstStep(mt.Callback):
    """Logs the options of the optimizer that the first step of each life of a replica is taken with."""

    def on_begin(self):
        group = self.trainer.optimizers.optimizers[0].param_groups[0]
        self.log(lr=group["lr"], weight_decay=group["weight_decay"], beta=group["betas"][0], eps=group["eps"])


class OuterMomentum(mt.Callback):
    """Logs the momentum of each outer step."""

    def on_outer_step(self, outer_step):
        self.log(momentum=self.trainer.membership.sync.fragments[0].optimizer.param_groups[0]["momentum"])

"""Callbacks as a user would write them."""

import monarch_titan as mt


class Hooks(mt.Callback):
    """Logs each hook under its name, with the number of outer steps that its state has seen."""

    def __init__(self):
        self.outer_steps = 0

    def on_begin(self):
        self.log(begin=self.outer_steps)

    def on_step(self):
        self.log(step=self.outer_steps)

    def on_heal(self):
        self.log(heal=self.outer_steps)

    def on_outer_step(self, outer_step):
        self.outer_steps += 1
        self.log(outer_step=outer_step)

    def on_validation(self, loss):
        self.log(validation=self.outer_steps)

    def on_end(self):
        self.log(end=self.outer_steps)

    def state_dict(self):
        return {"outer_steps": self.outer_steps}

    def load_state_dict(self, state):
        self.outer_steps = state["outer_steps"]


HOOKS = f"monarch.callbacks=[{__name__}.Hooks]"

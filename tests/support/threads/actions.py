"""Actions for the script of a ``ThreadedRun``. Each gets the replica, on its thread."""

from monarch_titan.training.callbacks import Callback
from monarch_titan.training.trainer import rank_of
from tests.support.threads.network import Killed


def fall_behind(replica):
    """Pause the replica until its copy and checkpoint are written, and its peers cannot continue without it."""
    rank_of(replica.trainer).loop.writer.finish()
    replica.trainer.checkpointer.maybe_wait_for_saving()
    replica.network.wait_for_standstill(replica.number)


def kill(replica):
    """End the replica after ``fall_behind``. The next quorum waits for its restart."""
    fall_behind(replica)
    raise Killed


def kill_for(outer_steps):
    """End the replica, and delay its restart until its peers have taken some more outer steps."""

    def act(replica):
        fall_behind(replica)
        with replica.network.changed:
            replica.network.away[replica.number] = replica.trainer.manager.current_step() + outer_steps
        raise Killed

    return act


def lose_sum(replica):
    """Fail the next exchange in this replica alone. Its peers still get its part."""
    replica.network.broken.add(replica.number)


def wait_until(condition):
    """Pause the replica."""
    return lambda replica: replica.network.wait(replica.number, condition)


def request(method, *arguments):
    """Call a callback's ``end_all``, ``save_all`` or ``set_lr_factor``."""

    def act(replica):
        callback = Callback()
        callback.trainer = replica.trainer
        getattr(callback, method)(*arguments)

    return act


def scale_weights(factor=-1000.0):
    def act(replica):
        replica.trainer.membership.writer.wait()  # a snapshot of the step before may still read them
        replica.model.head.detach().mul_(factor)

    return act


def scale_gradients(factor=1e5):
    return lambda replica: replica.model.head.grad.mul_(factor)


def scale_second_moments(factor=1e8):
    return lambda replica: replica.optimizer.state[replica.model.head]["exp_avg_sq"].mul_(factor)


def wait_for_snapshot_order(replica):
    """Wait until a returning peer has ordered a snapshot from this replica."""
    wait_until(lambda: replica.trainer.manager.server.board.status().snapshot is not None)(replica)

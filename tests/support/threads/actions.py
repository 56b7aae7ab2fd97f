"""Actions for the script of a ``ThreadedRun``. Each gets the replica, on its thread."""

from monarch_titan.training.callback import Callback
from monarch_titan.training.trainer import rank_of


def fall_behind(replica):
    """Pause the replica until its copy and checkpoint are written, and its peers cannot continue without it."""
    rank_of(replica.trainer).loop.writer.finish()
    if (checkpointer := rank_of(replica.trainer).checkpointer) is not None:
        checkpointer.maybe_wait_for_saving()
    replica.cluster.watcher.wait_for_standstill(replica)


def kill_at_once(replica):
    replica.die()
    replica.cluster.scheduler.sleep()


def kill(replica):
    """End the replica after ``fall_behind``. The next quorum waits for its restart."""
    fall_behind(replica)
    kill_at_once(replica)


def kill_for(outer_steps):
    """End the replica, and delay its restart until its peers have taken some more outer steps."""

    def act(replica):
        fall_behind(replica)
        replica.cluster.watcher.keep_away(replica, rank_of(replica.trainer).manager.current_step() + outer_steps)
        kill_at_once(replica)

    return act


def lose_sum(replica):
    """Fail the next exchange in this replica alone. Its peers still get its part."""
    replica.cluster.network.broken_links.add(replica.process)


def wait_until(condition):
    """Pause the replica."""
    return lambda replica: replica.cluster.watcher.wait(replica, condition)


def request(method, *arguments):
    """Call a callback's ``end_all``, ``save_all`` or ``set_lr_factor``."""

    def act(replica):
        callback = Callback()
        callback.trainer = replica.trainer
        getattr(callback, method)(*arguments)

    return act


def scale_weights(factor=-1000.0):
    def act(replica):
        rank_of(replica.trainer).loop.writer.wait()  # a snapshot of the step before may still read them
        replica.model.head.detach().mul_(factor)

    return act


def scale_gradients(factor=1e5):
    return lambda replica: replica.model.head.grad.mul_(factor)


def scale_second_moments(factor=1e8):
    return lambda replica: replica.optimizer.state[replica.model.head]["exp_avg_sq"].mul_(factor)


def wait_for_snapshot_order(replica):
    """Wait until a returning peer has ordered a snapshot from this replica."""
    wait_until(lambda: rank_of(replica.trainer).manager.server.board.status().snapshot is not None)(replica)

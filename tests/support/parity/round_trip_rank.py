"""A rank of torchrun for ``round_trip.job``, with TorchTitan's own ``main``. We only let it run on a CPU."""

import os
import sys

from torch.distributed.fsdp import FSDPModule

from monarch_titan.titan import compat, installed
from tests.support.programs import titan_main


def on_cpu():
    from tests.support.parity.round_trip import job

    config = job()
    config.parallelism.data_parallel_replicate_degree = int(os.environ.get("REPLICATE", "1"))
    installed.cpu().adapt_to_device(config)
    return config


def _divide_after_a_sum(self, factor, divide=FSDPModule.set_gradient_divide_factor):
    divide(self, factor)
    self.set_force_sum_reduction_for_comms(True)  # only NCCL has pre-multiplied sums


if __name__ == "__main__":
    FSDPModule.set_gradient_divide_factor = _divide_after_a_sum
    compat.install_cpu_device()
    compat.skip_final_sleep()
    sys.argv[1:] = ["--module", __spec__.name, "--config", "on_cpu"]
    titan_main.main()
    assert "monarch_titan.training.trainer" not in sys.modules

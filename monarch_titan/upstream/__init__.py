"""Private APIs of torch, TorchFT, Monarch and smaller libraries, and workarounds for their faults.

Those of TorchTitan are in ``titan``. Other folders use the names below, as in ``upstream.accelerator()``. A library is
imported only when a function needs it.

Each entry gives its reason and the affected version. A test in ``tests/unit/upstream`` fails when it can go.
"""

from monarch_titan.upstream.compiler import key_compile_caches_by, on_compilation, place_compile_caches
from monarch_titan.upstream.configuration import content_of, edit_hydra_files, quiet_libraries
from monarch_titan.upstream.dataloading import (
    after_worker_signal_handlers,
    as_unfinished,
    dataset_states,
    install_loaded_positions,
)
from monarch_titan.upstream.devices import (
    NO_GPUS,
    accelerator,
    copy_all,
    pin_memory,
    unpin_memory,
    use_huge_pages,
    zero_all,
)
from monarch_titan.upstream.distributed import (
    CONTEXT_PARALLEL_BLOCK,
    MOST_GATHERED,
    FsdpGroup,
    all_to_all_rows,
    as_dtensor,
    changes_of,
    draw_whole_tensors,
    flattened,
    flight_record,
    in_backward,
    nested,
    replica_store,
    root_cause,
    stored_at,
    sums_in_rank_order,
)
from monarch_titan.upstream.environment import make_setenv_safe, variables_set
from monarch_titan.upstream.forks import can_be_forked, fork_computes_on_gpu, gpu_described_as, gpus_counted_in_a_fork
from monarch_titan.upstream.interpreter import forget_thread_pools, signal_handlers_skipped, variables_read_through
from monarch_titan.upstream.iteration import MakeIterator, iterating_with, sampling_shard
from monarch_titan.upstream.linux import LISTEN_BACKLOG, memfd_create, pidfd_open
from monarch_titan.upstream.loopback import LOOPBACK, LOOPBACK_INTERFACE, bind_to_loopback, hide_manager_server
from monarch_titan.upstream.monarch import (
    MONARCH_ENVIRONMENT,
    MONARCH_POLL,
    ORPHAN_TIMEOUT,
    RUN_POLL_SECONDS,
    TLS,
    UNPOLLED_SECONDS,
    WATCHDOG_TIMEOUT,
    monarch_bootstrap_main,
    monarch_run_timeouts,
    read_process_report,
    set_monarch_environment,
    socket_folder,
    worker_address,
)
from monarch_titan.upstream.monarch_sockets import (
    guard_client,
    guard_worker,
    listen_privately,
    listen_with_tls,
    refuse_messages,
)
from monarch_titan.upstream.nccl import (
    NcclHandle,
    connect_nccl,
    disable_nccl_monitor,
    limit_nccl_connecting,
    nonfatal_nccl_errors,
    wait_on_stream,
)
from monarch_titan.upstream.recomputation import keep_top_k
from monarch_titan.upstream.rocm import ROCM_FAULTS, RocmFault, rocm_faults, rocm_version
from monarch_titan.upstream.streams import before_last_row, install_stream_migration
from monarch_titan.upstream.torchao import TorchaoKernels, float8_grouped_mm, scaled_grouped_mm
from monarch_titan.upstream.torchft import (
    TORCHFT_ENVIRONMENT,
    QuorumClient,
    connect_group,
    reach_managers,
    traces_are_optional,
)

__all__ = [
    "CONTEXT_PARALLEL_BLOCK",
    "LISTEN_BACKLOG",
    "LOOPBACK",
    "LOOPBACK_INTERFACE",
    "MONARCH_ENVIRONMENT",
    "MONARCH_POLL",
    "MOST_GATHERED",
    "NO_GPUS",
    "ORPHAN_TIMEOUT",
    "ROCM_FAULTS",
    "RUN_POLL_SECONDS",
    "TLS",
    "TORCHFT_ENVIRONMENT",
    "UNPOLLED_SECONDS",
    "WATCHDOG_TIMEOUT",
    "FsdpGroup",
    "MakeIterator",
    "NcclHandle",
    "QuorumClient",
    "RocmFault",
    "TorchaoKernels",
    "accelerator",
    "after_worker_signal_handlers",
    "all_to_all_rows",
    "as_dtensor",
    "as_unfinished",
    "before_last_row",
    "bind_to_loopback",
    "can_be_forked",
    "changes_of",
    "connect_group",
    "connect_nccl",
    "content_of",
    "copy_all",
    "dataset_states",
    "disable_nccl_monitor",
    "draw_whole_tensors",
    "edit_hydra_files",
    "flattened",
    "flight_record",
    "float8_grouped_mm",
    "forget_thread_pools",
    "fork_computes_on_gpu",
    "gpu_described_as",
    "gpus_counted_in_a_fork",
    "guard_client",
    "guard_worker",
    "hide_manager_server",
    "in_backward",
    "install_loaded_positions",
    "install_stream_migration",
    "iterating_with",
    "keep_top_k",
    "key_compile_caches_by",
    "limit_nccl_connecting",
    "listen_privately",
    "listen_with_tls",
    "make_setenv_safe",
    "memfd_create",
    "monarch_bootstrap_main",
    "monarch_run_timeouts",
    "nested",
    "nonfatal_nccl_errors",
    "on_compilation",
    "pidfd_open",
    "pin_memory",
    "place_compile_caches",
    "quiet_libraries",
    "reach_managers",
    "read_process_report",
    "refuse_messages",
    "replica_store",
    "rocm_faults",
    "rocm_version",
    "root_cause",
    "sampling_shard",
    "scaled_grouped_mm",
    "set_monarch_environment",
    "signal_handlers_skipped",
    "socket_folder",
    "stored_at",
    "sums_in_rank_order",
    "traces_are_optional",
    "unpin_memory",
    "use_huge_pages",
    "variables_read_through",
    "variables_set",
    "wait_on_stream",
    "worker_address",
    "zero_all",
]

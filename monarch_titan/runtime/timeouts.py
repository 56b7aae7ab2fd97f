"""Every fixed timeout between processes, and the order that these timeouts and the options must keep."""

from __future__ import annotations

from typing import NamedTuple

# Hosts and the controller

HEARTBEAT_SECONDS = 0.5
"""Interval of the heartbeats between a host and the controller, and of replica actors and the lighthouse."""

PROBE_AFTER_SECONDS = 1.0
"""Silence after which the other end is probed, to tell a busy host from an unreachable one."""

PROBE_SECONDS = 0.7
"""Timeout of a TCP probe, which a host's kernel answers however busy its processes are."""

SILENCE_SECONDS = 5.0
"""Silence after which a host reconnects. If the other hosts are still heard, the controller gives it up."""

CONNECT_SECONDS = 3.0
"""Timeout of one attempt to connect to the controller."""

REJOIN_SECONDS = 10.0
"""Time that a host gets to reconnect after a cut, once half of all hosts have. Hosts also wait this long before they
save and stop because the controller has died or timed out."""

RETRANSMIT_SECONDS = 180.0
"""Time that Monarch's connections get to recover after a cut. TCP's retransmissions back off to two minutes."""

LEASE_RENEWAL_SECONDS = 1.0
"""Interval at which a host without a controller rewrites its lease file in the run's folder."""

LEASE_SECONDS = 30.0
"""Time without a change of its lease file after which a host without a controller counts as dead."""

ORPHAN_PEER_SECONDS = 10.0
"""A replica without a controller saves alone if it waits too long for a quorum or an exchange. The limit is this time
plus twice the duration of a step and an exchange."""

ORPHAN_SAVE_SECONDS = 3600.0
"""Time that trainers without a controller get to save a checkpoint before they are killed."""

POD_REPLACEMENT_SECONDS = 660.0
"""Longest time that Kubernetes takes by default to replace a controller: eviction from a dead node, then back-off."""

SSH_RECONNECT_SECONDS = 20.0
"""Time that named hosts get to connect to a restarted controller before they are started again."""

RECONNECT_SECONDS = 30.0
"""Time that lost hosts get to reconnect before others are requested. New hosts can take hours."""

PROOF_SECONDS = 30.0
"""Time in which a host and the controller must prove to each other that they know the run's secret."""

RUN_OVER_SECONDS = 60.0
"""Time after which a job's host that has never met a controller leaves, if the run's folder names none."""

CONTROLLER_WAIT_SECONDS = 900.0
"""Time that an idle host waits for a controller before it is released. Verifying checkpoints does not count."""

GPU_CHECK_SECONDS = 120.0
"""Timeout of a host's GPU check, after which a GPU counts as hung, and of opening its RDMA cards."""

CLUSTER_SUM_SECONDS = 180.0
"""Timeout of the sum between hosts in ``check CONFIG``. Connecting and each sum may take a third of it."""

# Links between hosts

LINK_SECONDS = 3.0
"""Timeout for connecting to a host in a link test, and for each of its replies."""

LINK_ANSWER_SECONDS = 15.0
"""Timeout for a host to report its measurement of a link."""

LINK_WATCH_SECONDS = 10.0
"""Interval at which each host tests its link to one neighbour on the data network."""

# Schedulers

COMMAND_SECONDS = 60.0
"""Timeout of a scheduler's command."""

SCHEDULER_SECONDS = 300.0
"""Timeout of any call to a scheduler, which may run several commands. Those of SkyPilot run programs on its hosts."""

CANCEL_SECONDS = 5.0
"""How long a new job waits for an old one to be cancelled. The cancellation then continues in the background."""

POLL_SECONDS = 2.0
"""First interval at which the scheduler is asked about a waiting job."""

MAX_POLL_SECONDS = 30.0
"""Interval at which the scheduler is asked about a job that has waited for twice this time."""

NODE_POLL_SECONDS = 10.0
"""Interval at which an allocation that has too few hosts to train asks SLURM which nodes it still has."""

LASTING_FAULT_SECONDS = 60.0
"""A host of an allocation is given up if it fails its check again after this time, without a pass in between."""

ALLOCATION_WAIT_SECONDS = 600.0
"""Replaces the default of ``monarch.recovery.max_host_wait_seconds`` in one allocation, and covers a reboot."""

RESIZE_SECONDS = 9000.0
"""Shortest time for which another size of the replicas must have been better, unless nothing trains.

A host that is replaced within two hours still has to be scheduled and checked.
"""

ASSUMED_START_SECONDS = 600.0
"""The cost of a change of that size, until a start has shown it."""

NODE_RETRY_SECONDS = 60.0
"""Longest wait before an allocation starts a node's agent again. SLURM allows a job only 40,000 steps by default."""

AGENT_EXIT_SECONDS = 3.0
"""Time for a released agent to exit before its ``srun`` gets SIGTERM."""

SRUN_EXIT_SECONDS = 1.0
"""Time for that ``srun`` to exit before it is killed."""

MEMORY_KILL_SECONDS = 10.0
"""Time for Kubernetes to say why a pod's processes have all died."""

NOTE_SECONDS = 5.0
"""Timeout of a question to the scheduler whose answer is only for a note."""

RETRY_SECONDS = 2.0
"""First wait after a scheduler refused a request temporarily or did not answer. It doubles with each refusal."""

RESUBMIT_SECONDS = 20.0
"""Wait after a replica's second consecutive job with a faulty host or without capacity. It doubles with each job."""

MAX_RETRY_SECONDS = 300.0
"""Longest wait before a request or a job is repeated."""

RESOLVE_SECONDS = 10.0
"""Timeout for resolving host names to choose the controller's address. After it, the default route decides."""

SSH_CONNECT_SECONDS = 10
"""``ConnectTimeout`` of the default ssh command."""

SSH_KEEPALIVE_SECONDS = 15
"""``ServerAliveInterval`` of the default ssh command, so that firewalls keep its idle connection."""

QUEUE_SECONDS = 5.0
"""Time after which a replica without hosts counts as queued. The run does not wait for a queued replica."""

REPEAT_SECONDS = 3600.0
"""Time for which a step or a batch must keep failing before the run ends, unless the run has trained for less."""

SHORTEST_REPEAT_SECONDS = 300.0
"""Lower limit of that time, until a replica has failed there five times."""

REPLACEMENT_SECONDS = 600.0
"""Wait for other hosts before excluded hosts are tried again. The waiting job keeps its place in the queue."""

RETEST_SECONDS = 120.0
"""Interval at which a faulty host of a running job repeats its check."""

SUSPECT_SECONDS = 120.0
"""First pause of a host that is blamed although it passes its check. It doubles if the host is blamed again."""

MAX_SUSPECT_SECONDS = 21600.0
"""Upper limit of the pause that begins at ``SUSPECT_SECONDS``."""

STRIKE_SECONDS = 86400.0
"""A host is blamed for two strikes within this time: faults that its GPUs report, or silent data corruption."""

EXCLUSION_SECONDS = 604800.0
"""Time for which new jobs avoid a bad host that the run has not seen again."""

SETTLE_SECONDS = 0.05
"""Changes of the table of hosts within this time are handled together."""

GATHER_SECONDS = 120.0
"""Time for which a replica with too few hosts keeps the hosts that it has, although another replica could use them."""

NEXT_REQUEST_SECONDS = 900.0
"""Time for which free hosts are kept for a replica or spare that is about to ask for them."""

MOVE_SECONDS = 600.0
"""Time between the moves of two replicas whose jobs end together."""

LAST_MOVE_SECONDS = 1800.0
"""Time before its job's limit at which a replica leaves without a successor; at most a tenth of the job's time."""

STRANDED_SECONDS = 30.0
"""Time for which replicas with hosts wait for a queued one that is to load the saved state."""

LIMIT_SIGNAL_SECONDS = 3600.0
"""A SIGTERM within this time before the limit of the controller's running job is taken for that limit."""

SAVE_MARGIN_SECONDS = 60.0
"""Time reserved for a checkpoint before a time limit. A long job reserves a tenth of its remaining time, up to
``monarch.recovery.stall_timeout_seconds``; a very short job reserves half."""

CONTAINER_RETRY_SECONDS = 600.0
"""Time for which Kubernetes may fail to pull an image or to create a container."""

DEAD_NODE_SECONDS = 30
"""Time after which Kubernetes evicts a pod of the run from a node that it has marked as unreachable."""

LOCK_SECONDS = 300.0
"""Time, beyond ``monarch.kubernetes.grace_seconds``, for which a controller's pod waits for the lock of its
predecessor. A file server keeps the lock of a dead node for a while."""

# Processes

IMPORT_SECONDS = 600.0
"""Timeout of the fork server's imports, which may come from a slow disk. A failed import is reported at once."""

SIGTERM_SPREAD_SECONDS = 3.0
"""Time within which a SIGTERM to all processes has to reach each of them. A process that gets one alone dies after this
time, and a host stays for at least this time."""

SIGTERM_ECHO_SECONDS = 0.5
"""Time within which the controller counts two SIGTERMs as one: a wrapper such as ``timeout`` forwards its own."""

START_SECONDS = 120.0
"""Time that a new lighthouse, or a replica's new processes, get to report their ids. Until then nothing else notices
their death."""

FORK_SERVER_STOP_SECONDS = 5.0
"""Time that the fork server gets to exit before it is killed."""

FROZEN_SECONDS = 30.0
"""Silence after which a replica actor or the lighthouse counts as hung, and is killed. Time in which its whole host
stands still does not count."""

STOP_SECONDS = 20.0
"""Timeout for stopping a replica's processes. Monarch needs several seconds if a process is frozen."""

REPORT_SECONDS = 5.0
"""Longest wait for Monarch's report of a dead process."""

EXIT_CODE_SECONDS = 3.0
"""Timeout for a host to report the exit code of a process."""

CAUSE_SECONDS = 0.7
"""Wait after a rank's error for the death of another rank, which would be the real cause."""

REMOTE_CAUSE_SECONDS = 15.0
"""Wait after a rank's error for another host to report the death of a silent rank."""

STACK_SECONDS = 3.0
"""Time that the ranks of a hung replica get to log their stacks."""

FLIGHT_RECORDER_SECONDS = 5.0
"""Time that the ranks of a hung replica get to save their flight recorders."""

# Replicas

TELL_SECONDS = 5.0
"""Timeout of a notification from the controller to a replica."""

ASSIGN_SECONDS = 5.0
"""Timeout for a spare to accept the place of a failed replica."""

MIN_GRACE_SECONDS = 5.0
"""Least time by which a replica must be slower than most others in a window before it ends that window early."""

LAST_ANSWER_SECONDS = 0.25
"""Time for the ranks to read the last quorum of a lighthouse that has stopped, before they hear of the next one."""

FAILURE_REPORT_SECONDS = 3.0
"""Wait for the controller's failure report after the connection to a peer breaks."""

NCCL_POLL_SECONDS = 0.05
"""Interval at which a running exchange over NCCL is checked for errors and failed members."""

NCCL_CALL_SECONDS = 0.5
"""Wait of an abort for another thread's call of NCCL. Queueing a collective takes microseconds."""

NCCL_WATCHER_SECONDS = 2.0
"""Time for the thread that watches an exchange to abort it after a member's failure. Then another thread does."""

NCCL_REVOKE_SECONDS = 10.0
"""Time for NCCL to revoke a communicator whose call takes longer. Then it is aborted all the same."""

PEER_STATUS_SECONDS = 3.0
"""Timeout for a peer to tell a returning replica its step. A peer that misses it is not asked again."""

COPY_CONNECT_SECONDS = 2.0
"""Timeout for connecting to another host's store. A restarted rank then asks the next host."""

COPY_SILENCE_SECONDS = 30.0
"""Silence after which the transfer of a replica's own copy fails. Healing has ``process_group_timeout_ms``."""

RDMA_PROBE_SECONDS = 30.0
"""Time for a rank's first RDMA buffer, which needs an answer of the controller. After it, the rank uses TCP."""

RDMA_PIECE_SECONDS = 10.0
"""Time for reading 64 MiB of a snapshot over RDMA. After it, the transfer starts again over TCP."""

SHARE_WAIT_SECONDS = 20.0
"""Time for which a replica that has written its own files of a checkpoint waits for its peers' shares, before it writes
them itself. It waits twice as long as its own files took if that is longer, and at most half of
``stall_timeout_seconds``."""

FAILING_SAVE_SECONDS = 5.0
"""Time that a rank with an error waits for a checkpoint that it is writing in the background."""

COPY_HOLD_SECONDS = 120.0
"""Time that a job keeps its other hosts after the loss of one, so that new hosts can fetch the copies in their memory.
Only with ``monarch.recovery.copies``."""

FINAL_SAVE_SECONDS = 3600.0
"""Time for which the final checkpoint is retried, for example on a full disk, and for which a replica waits for the
final model that a peer writes."""

ALIGN_SECONDS = 600.0
"""Timeout for bringing all replicas to the same outer step at the end of a run, healing included."""

LARGE_EXCHANGE_SECONDS = 600
"""Default of ``fault_tolerance.process_group_timeout_ms`` on GPUs. It limits a whole sum of gigabytes."""

COLLECTIVE_MARGIN_SECONDS = 60
"""Time by which TorchTitan's two ``comm`` timeouts exceed ``monarch.recovery.stall_timeout_seconds`` by default."""

# Buckets

BUCKET_CALL_SECONDS = 120.0
"""Timeout of one request to a bucket, such as a listing or a block of 8 MiB, with the retries of its client."""

MAX_UPLOAD_RETRY_SECONDS = 60.0
"""Longest wait before a failed upload is repeated."""

BUCKET_OUTAGE_SECONDS = 600.0
"""Time for which a download, or the last upload, is repeated if it fails. One that makes progress may take longer."""

BUCKET_PROBE_SECONDS = 20.0
"""Timeout of a small request that only shows whether a bucket can be reached, or who is using it."""

OWNER_RENEWAL_SECONDS = 10.0
"""Interval at which a start shows in its bucket that it is alive."""

OWNER_SECONDS = 60.0
"""Time without a renewal after which a start in another folder takes the URL."""

OWNER_RELEASE_SECONDS = 5.0
"""Longest wait at the end of a start for the write that marks the bucket's URL as free."""

FIRST_MOVER_SECONDS = 120.0
"""Time for which a transfer waits if the run has no host, before the controller's host begins it."""

OTHER_MOVERS_SECONDS = 30.0
"""Time for which the first transfer then waits for the other hosts."""

MOVER_PAUSE_SECONDS = 60.0
"""Time for which a host whose transfer has failed gets no other. It doubles with each failure."""

MAX_MOVER_PAUSE_SECONDS = 3600.0
"""Upper limit of the pause that begins at ``MOVER_PAUSE_SECONDS``."""

MOVER_SILENCE_SECONDS = 3 * BUCKET_CALL_SECONDS
"""Time without a moved block after which a transfer's process is killed."""

# The shared folder

READ_RETRY_SECONDS = 30.0
"""Time for which a read of the run's folder is repeated after an I/O error."""

VISIBLE_SECONDS = 90.0
"""Time for which a host waits for a file that another host has announced. NFS caches names for up to 60 s."""

SIGN_OF_LIFE_SECONDS = 10.0
"""Time in which a controller must take an empty request to count as alive, if its lock is free."""

# Commands

ANSWER_SECONDS = 15.0
"""Timeout for a run to answer a command such as ``scale`` or ``stop``."""

LAST_VALUES_SECONDS = 150.0
"""Time for which metrics stay available after a run, if the process lives: over two default Prometheus scrapes."""


class TimeoutOrder(NamedTuple):
    """Two timeouts, each named by its constant or option, of which the first must be shorter."""

    shorter: str
    longer: str
    otherwise: str


ORDERS = (
    TimeoutOrder(
        "DEAD_NODE_SECONDS", "CONTROLLER_WAIT_SECONDS", "hosts exit before Kubernetes replaces their controller"
    ),
    TimeoutOrder("POLL_SECONDS", "RECONNECT_SECONDS", "a cancelled job is replaced late"),
    TimeoutOrder("MAX_POLL_SECONDS", "REPLACEMENT_SECONDS", "excluded hosts are tried before a failed job is noticed"),
    TimeoutOrder("HEARTBEAT_SECONDS", "PROBE_AFTER_SECONDS", "healthy hosts are probed"),
    TimeoutOrder("PROBE_AFTER_SECONDS", "SILENCE_SECONDS", "a dead host is noticed late"),
    TimeoutOrder("SILENCE_SECONDS", "RECONNECT_SECONDS", "a job is cancelled before its hosts try to reconnect"),
    TimeoutOrder("CONNECT_SECONDS", "SSH_RECONNECT_SECONDS", "a host is started twice"),
    TimeoutOrder("RECONNECT_SECONDS", "CONTROLLER_WAIT_SECONDS", "hosts exit while the controller waits for them"),
    TimeoutOrder("LASTING_FAULT_SECONDS", "RETEST_SECONDS", "an allocation waits for a second retest of a faulty host"),
    TimeoutOrder("LINK_SECONDS", "LINK_ANSWER_SECONDS", "a broken link is taken for a silent host"),
    TimeoutOrder("SILENCE_SECONDS", "REJOIN_SECONDS", "hosts are given up after a cut before they try to reconnect"),
    TimeoutOrder("SILENCE_SECONDS", "monarch.controller_timeout_seconds", "hosts cannot reconnect after a cut"),
    TimeoutOrder("SILENCE_SECONDS", "ORPHAN_PEER_SECONDS", "replicas save alone before their peers are asked to save"),
    TimeoutOrder("LEASE_RENEWAL_SECONDS", "LEASE_SECONDS", "hosts are stopped while they save"),
    TimeoutOrder("SILENCE_SECONDS", "LEASE_SECONDS", "a new controller does not wait for the previous hosts"),
    TimeoutOrder("POD_REPLACEMENT_SECONDS", "CONTROLLER_WAIT_SECONDS", "a replaced controller finds no hosts"),
    TimeoutOrder("HEARTBEAT_SECONDS", "FROZEN_SECONDS", "healthy replica actors are killed"),
    TimeoutOrder("REPORT_SECONDS", "REMOTE_CAUSE_SECONDS", "a failure is blamed on the wrong rank"),
    TimeoutOrder(
        "monarch.recovery.stall_timeout_seconds",
        "comm.train_timeout_seconds",
        "one rank that is late with a batch or a checkpoint fails its replica",
    ),
    TimeoutOrder(
        "monarch.recovery.stall_timeout_seconds",
        "comm.init_timeout_seconds",
        "one rank that starts slowly fails its replica",
    ),
    TimeoutOrder(
        "fault_tolerance.process_group_timeout_ms",
        "comm.train_timeout_seconds",
        "a rank that waits for a lost peer fails its own replica",
    ),
    TimeoutOrder(
        "monarch.lighthouse.quorum_tick_ms",
        "monarch.lighthouse.heartbeat_timeout_ms",
        "quorums form late after a failure",
    ),
    TimeoutOrder(
        "monarch.lighthouse.heartbeat_timeout_ms",
        "fault_tolerance.process_group_timeout_ms",
        "the retry of an exchange still waits for the failed replica",
    ),
    TimeoutOrder(
        "monarch.lighthouse.max_join_wait_ms",
        "monarch.max_quorum_wait_seconds",
        "replicas fail while their quorum waits for a slow peer",
    ),
    TimeoutOrder(
        "monarch.recovery.stall_timeout_seconds",
        "monarch.max_quorum_wait_seconds",
        "a stalled replica fails its peers before it is restarted",
    ),
    TimeoutOrder(
        "comm.init_timeout_seconds",
        "monarch.max_quorum_wait_seconds",
        "a replica that hangs in its first steps fails its peers before it is restarted",
    ),
)

REFUSAL_SECONDS = 30.0
"""Wait of a rank for the end of the run, after it has refused a user's code."""

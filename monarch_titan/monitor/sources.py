"""Wording for the source of a returning replica's state."""

from __future__ import annotations

from monarch_titan.control import events

PASSED_OVER = {
    "own copy": "its own copy",
    "peer's copy": "a peer's copy",
    "peer": "a peer's snapshot",
    "outer step": "an outer step",
    "checkpoint": "a checkpoint",
}


def return_text(used: events.SourceUsed, step: int, after: str = "") -> str:
    """Describe a return at ``step``: its source, the recovery time ``after``, and why no better source was used."""
    older = "" if used.step == step else f" (of step {used.step})"
    action = "continues" if used.step == step else "commits again"
    how = {
        "own copy": f"continues from its copy in memory{older}",
        "peer's copy": f"healed from replica {used.peer}'s copy{older}",
        "peer": f"healed from replica {used.peer}'s snapshot{older}",
        "outer step": "healed from its peers in an outer step",
        "checkpoint": f"loaded the checkpoint of step {used.step} and {action}",
        "initial state": f"loaded the initial state and {action}",
    }.get(used.source, f"continues from {used.source}")
    over = f" over {used.transport}" if used.transport in ("rdma", "tcp") else ""
    reasons = " or ".join(f"{PASSED_OVER.get(source, source)} ({why})" for source, why in used.passed_over.items())
    return f"replica {used.replica} {how}{over} at step {step}{after}" + (f"; not from {reasons}" if reasons else "")

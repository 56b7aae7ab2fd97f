"""The kernels that ``[torchtitan]`` selects by name."""

from __future__ import annotations

from torchtitan.models.common.config_utils import get_attention_config

from monarch_titan.titan.contract import RouterConfigs


def backend_class(option: str, backend: str, routers: RouterConfigs) -> type:
    """Return the class of configuration for a value of ``attn_backend`` or ``moe_comm_backend``. Raises ValueError."""
    if option == "attn_backend":
        return type(get_attention_config(backend))
    return routers.dispatcher_config(backend)

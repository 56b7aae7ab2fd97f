"""A configuration that starts from the weights in a folder."""

from monarch_titan import titan
from monarch_titan.config.loader import find, load_given


def configured(folder, *overrides):
    options = [f"torchtitan.model={folder}", f"dump_folder={folder}-run", "activation_checkpoint.mode=none"]
    config = load_given(find(None, [*options, *overrides])).config
    titan.use_published_weights(config)
    return config

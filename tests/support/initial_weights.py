"""A configuration that starts from the weights in a folder."""

from monarch_titan.config.loader import find, load_given
from monarch_titan.titan import installed
from monarch_titan.titan.hf.published_weights import use_published_weights


def configured(folder, *overrides):
    options = [f"torchtitan.model={folder}", f"dump_folder={folder}-run", "activation_checkpoint.mode=none"]
    config = load_given(find(None, [*options, *overrides])).config
    use_published_weights(installed.titan_options(config))
    return config

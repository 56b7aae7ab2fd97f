"""The checks of weights, exports and tokenizers, on TorchTitan 0.4."""

from tests.unit.test_tokenizer import *  # noqa: F403
from tests.unit.test_weight_checks import *  # noqa: F403

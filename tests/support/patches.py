"""Changes to methods, for code that runs inside a trainer's process."""

import functools


def before(owner, name, call):
    """Call ``call`` with the arguments of a method, before the method."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def wrapped(*arguments, **keywords):
        call(*arguments)
        return method(*arguments, **keywords)

    setattr(owner, name, wrapped)

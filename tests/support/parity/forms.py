"""Rewrites a module in ways that keep its meaning. Each function changes its tree, and may name a package for it."""

import ast
import copy

HELPERS = """
def _timed(method):
    def wrapper(*arguments, **keywords):
        return method(*arguments, **keywords)

    return wrapper


class _Traced:
    def __init__(self, method):
        self.method = method

    def __get__(self, instance, owner=None):
        return self.method.__get__(instance, owner)

    def __call__(self, *arguments, **keywords):
        return self.method(*arguments, **keywords)


def _inherited(kind, instance, name):
    return getattr(super(kind, instance), name)
"""


def _classes(tree):
    return [node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]


def _methods(kind):
    return [node for node in kind.body if isinstance(node, ast.FunctionDef)]


def _decorate(tree, decorator):
    for kind in _classes(tree):
        for method in _methods(kind):
            method.decorator_list.append(ast.Name(decorator, ast.Load()))


def as_written(tree):
    pass


def decorated(tree):
    """With a decorator that lacks ``functools.wraps``."""
    _decorate(tree, "_timed")


def decorated_by_a_class(tree):
    _decorate(tree, "_Traced")


def through_a_function(tree):
    """No method has the name ``super``, or that of the method which it calls."""

    class Calls(ast.NodeTransformer):
        def visit_Attribute(self, node):
            self.generic_visit(node)
            if ast.unparse(node.value) == "super()":
                return ast.parse(f"_inherited(__class__, self, {node.attr!r})", mode="eval").body
            if node.attr in ("load", "train_step") and isinstance(node.ctx, ast.Load):
                return ast.parse(f"getattr({ast.unparse(node.value)}, {node.attr!r})", mode="eval").body
            return node

    Calls().visit(tree)


def through_a_mixin(tree):
    """Each class gets a subclass of its name, whose methods only pass their calls on."""

    class Classes(ast.NodeTransformer):
        def visit_ClassDef(self, node):
            self.generic_visit(node)
            if node.bases:
                return node
            mixin = copy.copy(node)
            mixin.name = f"{node.name}Mixin"
            passing = "    def {0}(self, *given, **named):\n        return super().{0}(*given, **named)\n"
            methods = "".join(passing.format(each.name) for each in _methods(node))
            return [mixin, *ast.parse(f"class {node.name}({mixin.name}):\n{methods}    pass").body]

    Classes().visit(tree)


def in_torchtitan(tree):
    return "torchtitan.experiments"


FORMS = (decorated, decorated_by_a_class, through_a_function, through_a_mixin, in_torchtitan)


def rewritten(source, form):
    """Return the package of a module in a form, or None, and its source."""
    tree = ast.parse(source)
    package = form(tree)
    return package, f"{HELPERS}\n{ast.unparse(ast.fix_missing_locations(tree))}\n"

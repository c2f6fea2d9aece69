"""Prints kazoo's public API: one line per class, function or constant, with its member names."""

import importlib
import inspect
import pkgutil

import kazoo.recipe

MODULES = ["client", "retry", "exceptions", "security", "protocol.states"]
MODULES += [f"recipe.{module.name}" for module in pkgutil.iter_modules(kazoo.recipe.__path__)]

for name in MODULES:
    module = importlib.import_module(f"kazoo.{name}")
    for item, value in vars(module).items():
        if item.startswith("_") or getattr(value, "__module__", None) != module.__name__:
            continue
        members = []
        if inspect.isclass(value) and not issubclass(value, Exception):
            # Include members inherited from other kazoo classes.
            for owner in value.__mro__:
                if owner.__module__.startswith("kazoo."):
                    members += [member for member in vars(owner) if not member.startswith("_")]
        print(f"kazoo.{name}", item, *dict.fromkeys(members))

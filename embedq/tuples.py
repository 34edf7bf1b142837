"""A `NamedTuple` that is ten times faster to define than that of `typing`.

The standard class compiles its constructor and each annotation when it is defined. This one
compiles the constructor on first use. Type checkers see the standard class.
"""

from collections import namedtuple
from typing import TYPE_CHECKING, Any

__all__ = ["NamedTuple"]

_MAX_FIELDS = 24
_TEMPLATE = dict(vars(namedtuple("_", [f"f{n}" for n in range(_MAX_FIELDS)])))  # noqa: PYI024
#: Python 3.13 added `__replace__`.
_GENERATED = _TEMPLATE.keys() & set(
    "__new__ __repr__ __getnewargs__ __replace__ _make _replace _asdict".split()
)


class _Generated:
    """An attribute that is replaced, on first use, by that of a standard named tuple."""

    def __init__(self, owner: Any, name: str) -> None:  # noqa: ANN401
        self._owner, self._name = owner, name

    def __get__(self, instance: object, owner: type) -> object:
        cls = self._owner
        define: Any = namedtuple  # noqa: PYI024
        standard = define(
            cls.__name__, cls._fields, defaults=cls._field_defaults.values(), module=cls.__module__
        )
        standard.__new__.__annotations__ = cls.__annotations__
        for name in _GENERATED:
            if isinstance(vars(cls)[name], _Generated):
                setattr(cls, name, vars(standard)[name])
        return vars(cls)[self._name].__get__(instance, owner)


class _Factory(type):
    """Turns a class statement into a direct subclass of `tuple`."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Any:  # noqa: ANN401
        if not bases:
            return super().__new__(cls, name, bases, namespace)
        new: Any = type(name, (tuple,), {**namespace, "__slots__": ()})
        new._fields = fields = tuple(new.__annotations__)
        new.__match_args__ = fields  # type: ignore[misc]
        new._field_defaults = {field: namespace[field] for field in fields if field in namespace}
        for index, field in enumerate(fields):
            setattr(new, field, _TEMPLATE[f"f{index}"])
        for method in _GENERATED:
            if method not in namespace:
                setattr(new, method, _Generated(new, method))
        return new


if TYPE_CHECKING:
    from typing import NamedTuple
else:
    NamedTuple = _Factory("NamedTuple", (), {})

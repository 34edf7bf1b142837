"""Support for subclasses that override a method under the name it had in 0.1.0."""

from inspect import isfunction


class AliasOverrides:
    """Applies an override of a compatibility alias to the method that the alias refers to.

    embedq calls the current names, so such an override would otherwise be ignored.
    """

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        base = next(each for each in cls.__mro__ if AliasOverrides in each.__bases__)
        for name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else member
            override = getattr(cls, name, member)
            if isfunction(function) and override is not member:
                current = function.__name__
                if current != name and current not in vars(cls):
                    setattr(cls, current, override)

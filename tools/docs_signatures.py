"""Format typed signatures for the API reference, identically on every Python version."""

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from types import NoneType, UnionType
from typing import Any, Final, ForwardRef, Literal, Union, get_args, get_origin, get_overloads

#: The line width that fits on a page of the site.
WIDTH: Final = 80
#: The only type alias that is not expanded. The reference explains it at the top.
_DURATION: Final = "str | float | timedelta"


def _without_metadata(annotation: str) -> str:
    """Return `T` for `Annotated[T, ...]`, and any other annotation unchanged."""
    if annotation.startswith("Annotated["):
        match ast.parse(annotation, mode="eval").body:
            case ast.Subscript(slice=ast.Tuple(elts=[annotated, *_])):
                return ast.unparse(annotated)
            case _:
                pass
    return annotation


def type_text(annotation: object, names: Mapping[str, Any]) -> str:
    """Format an annotation without module names. `names` resolves aliases in its strings."""

    def expand(match: re.Match[str]) -> str:
        value = names.get(match[0])
        return match[0] if get_origin(value) is None else type_text(value, {})

    origin, arguments = get_origin(annotation), get_args(annotation)
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    if isinstance(annotation, str):
        annotation = _without_metadata(annotation)
        # Quoted values of a Literal match as a whole, and so remain unchanged.
        text = re.sub(r"'[^']*'|\w+", expand, annotation.replace("builtins.", ""))
    elif isinstance(annotation, list):
        text = f"[{', '.join(type_text(each, names) for each in annotation)}]"
    elif origin is Literal:
        text = f"Literal{list(arguments)}"
    elif origin in {Union, UnionType}:
        text = " | ".join(type_text(each, names) for each in arguments)
    elif origin is not None:
        text = type_text(origin, names) + type_text(list(arguments), names)
    else:
        constants: dict[object, str] = {None: "None", NoneType: "None", ...: "..."}
        text = constants.get(annotation) or str(getattr(annotation, "__name__", annotation))
    return text.replace(_DURATION, "Duration").replace("'", '"')


def _imported(module_name: str, name: str) -> object:
    """Return what `from module_name import name` binds, which can be a submodule."""
    module = import_module(module_name)
    return (
        getattr(module, name) if hasattr(module, name) else import_module(f".{name}", module_name)
    )


@cache
def _names(module_name: str) -> Mapping[str, Any]:
    """Return a module's globals, and what it imports from embedq only for type checkers."""
    module = sys.modules[module_name]
    if not module_name.startswith("embedq"):
        return vars(module)
    imports = {
        alias.asname or alias.name: _imported(node.module, alias.name)
        for block in ast.parse(inspect.getsource(module)).body
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
        for node in block.body
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("embedq")
        for alias in node.names
    }
    return imports | vars(module)


def _indented(text: str) -> str:
    return textwrap.fill(text, WIDTH, initial_indent=" " * 4, subsequent_indent=" " * 8)


def _parameter(parameter: inspect.Parameter, names: Mapping[str, Any]) -> str:
    text = str(parameter.replace(annotation=parameter.empty, default=parameter.empty))
    if parameter.annotation is not parameter.empty:
        text += f": {type_text(parameter.annotation, names)}"
    if parameter.default is not parameter.empty:
        is_literal = type(parameter.default) in {NoneType, bool, int, float, str, tuple}
        default = repr(parameter.default) if is_literal else "..."
        text += " = " + ("..." if "<" in default else default.replace("'", '"'))
    return text


def _definition(name: str, function: Callable[..., object]) -> str:
    signature, names = inspect.signature(function), _names(function.__module__)
    parameters = [p for p in signature.parameters.values() if p.name not in {"self", "cls"}]
    texts = {p.name: _parameter(p, names) for p in parameters}
    # `Signature` inserts the `/` and `*` separators.
    bare = inspect.Signature([inspect.Parameter(p.name, p.kind) for p in parameters])
    parts = [texts.get(part.lstrip("*"), part) for part in re.findall(r"[\w*/]+", str(bare))]
    if inspect.isclass(function):
        start, end = f"class {name}(", ")"
    else:
        start = f"{'async ' if inspect.iscoroutinefunction(function) else ''}def {name}("
        end = f") -> {type_text(signature.return_annotation, names)}"
    line = start + ", ".join(parts) + end
    if len(line) <= WIDTH:
        return line
    return "\n".join([start, *(_indented(f"{part},") for part in parts), end])


def unpacked_options(function: Callable[..., object]) -> type | None:
    """Return the TypedDict that declares the `**options` of a function."""
    if found := re.search(r"Unpack\[(\w+)\]", _definition("", function)):
        options: type = _names(function.__module__)[found[1]]
        return options
    return None


def signature_of(name: str, function: Callable[..., object]) -> str:
    """Format a function or its overloads, followed by the types of its `**options`."""
    variants = get_overloads(function) if inspect.isfunction(function) else ()
    text = "\n".join(_definition(name, variant) for variant in variants or [function])
    if options := unpacked_options(function):
        text += "\n\n" + fields_of(options, "(TypedDict, total=False)")
    return text


def fields_of(record: type, bases: str = "", omit: frozenset[str] = frozenset()) -> str:
    """Format the public annotated attributes of a class, or return "" if it has none."""
    fields = {
        name: type_text(annotation, _names(base.__module__))
        for base in reversed(record.__mro__)
        for name, annotation in inspect.get_annotations(base).items()
        if not name.startswith("_") and name not in omit
    }
    lines = [_indented(f"{name}: {text}") for name, text in fields.items()]
    return "\n".join([f"class {record.__name__}{bases}:", *lines]) if lines else ""


def property_of(name: str, getter: Callable[..., object]) -> str:
    """Format a property as an annotated attribute."""
    annotation = inspect.signature(getter).return_annotation
    return f"{name}: {type_text(annotation, _names(getter.__module__))}"

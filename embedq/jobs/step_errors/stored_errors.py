"""Store an exception as JSON, and build an equivalent one in a later run of the job.

The replayed error equals the original in everything that the job uses, or the replay is refused.
Formatting is never refused. An error that release 0.4.0 has stored is read as in that release.

No stored text is executed, and no `__init__` of the application is called. A class is looked up
among those that are loaded, and its module is imported only if the application has imported the
package.
"""

from __future__ import annotations

import base64
import importlib
import importlib.util
import io
import sys
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from functools import partial
from itertools import islice, product
from typing import Any, Final, NamedTuple, TypeVar

import msgspec

from embedq.broker.redaction.redaction import HIDDEN
from embedq.jobs.step_errors.error_encoder import (
    CONFIDENTIAL,
    CONVERTED,
    TOO_LARGE,
    UNSUPPORTED,
    Encoder,
)
from embedq.jobs.step_errors.http_headers import class_with_placeholders, is_credential
from embedq.jobs.step_errors.omitted import (
    CREDENTIAL,
    SUBSTITUTE,
    NotStoredError,
    Omitted,
    OmittedError,
    OmittedStream,
    Reader,
    Refusal,
    StoredMapping,
    StoredObject,
    inspecting,
    substitute_class,
)
from embedq.jobs.step_errors.released_values import ReleasedHeaders, ReleasedObject
from embedq.jobs.step_errors.stored_objects import (
    CONVERTERS,
    declared_class,
    inherits,
    is_record,
    is_slot,
    new_record,
    set_attributes,
    short_name,
    with_body_members,
)
from embedq.jobs.step_errors.substitutions import UNDEFINED
from embedq.support.imports import imported_module

T = TypeVar("T")

_LOCAL_CLASSES: Final = 100
#: `Py_TPFLAGS_BASETYPE`
_ALLOWS_SUBCLASSES: Final = 1 << 10
_MAIN: Final = frozenset({"__main__", "__mp_main__"})
#: The current module of each class that stored data names by an earlier module.
_MOVED: Final = {("embedq.jobs.waits", "JobSuspended"): "embedq.jobs.workflows.waits"}
_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    "base64": base64.b64decode,
    "bytes": lambda text: text.encode("latin-1"),
    "int": lambda text: int(text, 16),
    "float": float,
}
_CONTAINERS: Final[dict[str, Callable[[Any], object]]] = {
    cls.__name__: cls for cls in (list, tuple, set, frozenset, dict)
}
_Json = dict[str, Any]


class _MissingClassError(NotStoredError):
    def __init__(self, module: str, name: str) -> None:
        super().__init__(f"has the class {module}.{name}, which is not defined")
        self.name = f"{module}.{name}"


def encode_error(error: BaseException) -> bytes:
    """Return an exception as JSON. It waits a few seconds at most for the body of an HTTPError."""
    with inspecting():
        data = Encoder().encode(error)
    # A redaction changes this number. A host of 0.4.0 has redacted its stored data.
    return b'%b,"markers":%d}' % (data[:-1], data.count(HIDDEN.encode()))


def decode_error(data: bytes, reader: Reader) -> BaseException:
    """Return a stored exception. Damaged data raises ValueError, LookupError or TypeError.

    `reader` refuses the replay, now or when the job reads a part that was not stored.
    """

    def is_unimported(module: str) -> bool:
        """Return whether a package is installed, but only the step itself imports it."""
        package = module.partition(".")[0]
        return package not in sys.modules and importlib.util.find_spec(package) is not None

    stored = msgspec.json.decode(data, type=dict)
    is_redacted = data.count(HIDDEN.encode()) != stored.get("markers", 0)
    try:
        with inspecting():
            return _Decoder(stored, reader, is_unimported, is_redacted=is_redacted).decode()
    except _MissingClassError as missing:
        reason = (
            f"its class {missing.name} is not defined; keep that name as an alias of the class, "
            "or define the class before the job calls the step"
        )
    except NotStoredError as failure:
        reason = f"it {failure}; catch it inside the step, and raise a simpler exception"
    except (ValueError, LookupError, TypeError):
        raise
    except Exception as failure:  # noqa: BLE001  # the application's classes can raise anything
        reason = f"creating it raised {type(failure).__name__}; restore its earlier class"
    return reader.refuse(reason)


class _ErrorParts(NamedTuple):
    """The decoded parts from which an error is created."""

    #: Returns an uninitialized instance of a class.
    create: Callable[[type], BaseException]
    args: tuple[object, ...]
    attributes: _Json
    text: object
    #: Attributes that only a substitute class can provide.
    overrides: _Json
    #: Formatting methods, which are used only if the error needs a substitute class.
    methods: _Json


class _Decoder:
    """Decodes one exception. A `path` is the expression with which the job reads a value."""

    def __init__(
        self,
        root: _Json,
        reader: Reader,
        is_unimported: Callable[[str], bool],
        *,
        is_redacted: bool,
    ) -> None:
        self._root, self._reader, self._is_unimported = root, reader, is_unimported
        self._is_released = "markers" not in root
        self._is_redacted = is_redacted and not self._is_released
        #: The values that have a number. None means that one is being built.
        self._built: dict[int, Any] = {}
        #: The numbers that were requested again, and those of errors that need a substitute class.
        self._reused: set[int] = set()
        self._substituted: set[int] = set()
        self._definitions: dict[int, _Json] = {}
        self._unlinked: list[tuple[BaseException, _Json, str]] = []
        self._found: dict[tuple[type, str, str], list[Any]] = {}

    def decode(self) -> BaseException:
        if "refused" in self._root:
            raise NotStoredError(self._root["refused"])
        if "class" not in self._root or "enum" in self._root:
            raise ValueError("the stored data is not an exception")
        root = self._value(self._root, "error")
        # Causes are set last, because they can refer to any error.
        while self._unlinked:
            error, stored, path = self._unlinked.pop()
            for key in ("cause", "context"):
                link = self._part(stored.get(key), f"{path}.__{key}__")
                if type(link) is Omitted:
                    link = OmittedError(link._embedq_refuse)  # noqa: SLF001
                vars(BaseException)[f"__{key}__"].__set__(error, link)
            is_suppressed = stored.get("suppress_context", False)
            vars(BaseException)["__suppress_context__"].__set__(error, is_suppressed)
        return root  # type: ignore[no-any-return]

    def _classes(self, root: type[T], name: list[str]) -> list[type[T]]:
        if (key := (root, name[0], name[1])) not in self._found:
            self._found[key] = _classes(*key)
        return self._found[key]

    # Values

    def _omitted(self, path: str, reason: str, *, is_data: bool = False) -> Omitted:
        refusal = Refusal(self._reader, path, reason)
        # `is` and functions in C do not call a placeholder.
        if reason == TOO_LARGE:  # unlike a constant, such a value is not compared by identity
            refusal.log()
        elif is_data:
            refusal.warn()
        return Omitted(refusal)

    def _part(self, stored: object, path: str) -> Any:  # noqa: ANN401
        """Return a value that is restored either whole or not at all."""
        try:
            return self._value(stored, path)
        except NotStoredError as failure:
            reason = str(failure)
        except Exception:  # noqa: BLE001  # the application's classes can raise anything
            reason = "cannot be rebuilt from the stored data"
        return None if self._is_released else self._omitted(path, reason, is_data=True)

    def _fields(self, fields: _Json, stored: _Json, path: str) -> _Json:
        omitted = dict.fromkeys(stored.get("names", ()), UNSUPPORTED) | stored.get("omitted", {})
        return {name: self._part(each, f"{path}.{name}") for name, each in fields.items()} | {
            name: self._omitted(f"{path}.{name}", reason) for name, reason in omitted.items()
        }

    def _check_redaction(self, stored: object) -> None:
        if self._is_redacted and isinstance(stored, str) and HIDDEN in stored:
            raise NotStoredError("was redacted by a host of version 0.4.0")

    def _value(self, stored: Any, path: str) -> Any:  # noqa: ANN401
        if isinstance(stored, list):
            decode = self._part if self._is_released else self._value
            return [decode(each, path) for each in stored]
        if not isinstance(stored, dict):
            self._check_redaction(stored)
            return stored
        if "ref" in stored:
            stored = self._definition(stored["ref"])
        if "class" not in stored:
            return self._plain(stored, path)
        build = self._typed if "enum" in stored else self._error
        if (number := stored.get("id")) is None:
            return build(stored, path)
        if number in self._built:
            self._reused.add(number)
        else:
            self._built[number] = None
            try:
                self._built[number] = build(stored, path)
            except Exception:
                while self._built.popitem()[0] != number:  # later values may refer to this one
                    pass
                raise
        if self._built[number] is None:
            raise NotStoredError("contains itself")
        return self._built[number]

    def _definition(self, number: int) -> _Json:
        remaining: list[object] = [] if self._definitions else [self._root]
        while remaining:
            if isinstance(each := remaining.pop(), list):
                remaining += each
            elif isinstance(each, dict):
                if isinstance(each.get("class"), list) and isinstance(each.get("id"), int):
                    self._definitions[each["id"]] = each
                for key, item in each.items():  # the keys of attributes are not those of values
                    if key in {"attributes", "object"} and isinstance(item, dict):
                        remaining += item.values()
                    elif key != "replayed":
                        remaining.append(item)
        return self._definitions[number]

    def _plain(self, stored: _Json, path: str) -> object:
        ((kind, content),) = stored.items()
        if kind in _CONTAINERS:
            return _CONTAINERS[kind](self._value(content, path))
        if kind in CONVERTED:
            return msgspec.convert(self._value(content, path), CONVERTED[kind])
        if kind == "omitted":
            return self._omitted(path, content)
        if kind == "headers":
            return ReleasedHeaders(self._value(content, path))
        if kind == "object":
            return ReleasedObject(**with_body_members(self._fields(content, {}, path)))
        return _PARSERS[kind](self._value(content, path))

    def _typed(self, stored: _Json, path: str) -> object:  # noqa: C901, PLR0911
        kind, plain = stored.get("kind", "enum"), stored["enum"]
        if kind == "shared":
            return self._value(plain, path)
        if kind == "text":
            return (
                self._value(stored["data"], path).encode("latin-1").decode(errors="surrogatepass")
            )
        if kind == "replayed":  # it has the numbers of the error that first contained it
            root = stored["replayed"] | {"markers": 0} if "kind" in stored["replayed"] else {}
            inner = _Decoder(root, self._reader, self._is_unimported, is_redacted=True)
            return inner._value(stored["replayed"], path)
        classes = self._classes(Enum if kind == "enum" else object, stored["class"][0])
        cls: Any = classes[0] if classes else None
        if kind == "mapping":
            return self._mapping(stored, plain["headers"], cls, path)
        if kind == "object" or (kind == "record" and cls is None):
            return self._object(stored, self._fields(plain["object"], stored, path), cls, path)
        if cls is None and isinstance(plain, dict) and "headers" in plain:
            return self._mapping(stored, plain["headers"], None, path)
        if cls is None and self._is_released:
            return self._value(plain, path)
        if cls is None:
            raise _MissingClassError(*stored["class"][0])
        if kind == "class":
            return cls
        if kind == "enum":
            return cls(self._value(plain, path))
        if kind == "converted":
            return self._converted(stored, cls, path)
        return self._record(stored, cls, path)

    # Objects

    def _object(self, stored: _Json, fields: _Json, cls: type | None, path: str) -> object:
        fields = with_body_members(fields) if cls is None else fields
        return StoredObject(Refusal(self._reader, path, "was not stored"), stored, cls, fields)

    def _converted(self, stored: _Json, cls: type, path: str) -> object:
        converter = CONVERTERS[short_name(cls)]
        if stored.get("lacks_credentials"):
            cls = class_with_placeholders(cls, partial(self._credential, path))
        return converter.from_data(cls, self._value(stored["data"], path))

    def _credential(self, path: str, key: object) -> Omitted:
        return self._omitted(f"{path}[{key!r}]", CONFIDENTIAL)

    def _mapping(self, stored: _Json, pairs: list[Any], cls: type | None, path: str) -> object:
        items = self._value(pairs, path)
        if stored.get("lacks_credentials"):
            items = [(k, self._credential(path, k) if is_credential(k) else v) for k, v in items]
        if keys := self._value(stored.get("keys"), path):  # some values were omitted
            hidden = [key for key in keys if CREDENTIAL.search(str(key))]
            items += [(key, self._credential(path, key)) for key in hidden]
            positions = {key: position for position, key in enumerate(keys)}
            items.sort(key=lambda pair: positions.get(pair[0], 0))
        return StoredMapping(Refusal(self._reader, path, "was not stored"), stored, cls, items)

    def _record(self, stored: _Json, cls: type, path: str) -> object:
        if not is_record(cls):
            raise NotStoredError(UNSUPPORTED)
        if stored["kind"] == "subclass":
            content, fields = self._value(stored["enum"], path), stored["attributes"]
        else:
            content, fields = None, stored["enum"]["object"]
        skipped = stored.get("properties", ())
        fields = {k: v for k, v in self._fields(fields, stored, path).items() if k not in skipped}
        if inherits(cls, "http.HTTPResponse") and (body := fields["fp"]) is not None:
            is_stored = type(body) is bytes
            fields["fp"] = (
                io.BufferedReader(io.BytesIO(body)) if is_stored else OmittedStream(body)
            )
        record = new_record(cls, content, fields)
        if set_attributes(record, fields):
            raise NotStoredError(UNSUPPORTED)
        return record

    # Errors

    def _error(self, stored: _Json, path: str) -> BaseException:
        classes, namespace = self._error_classes(stored, path)
        if self._is_released and len(stored["class"]) > 1:
            try:
                return self._build_error(classes, namespace, stored, path, None)
            except Exception:  # noqa: BLE001  # that release stored too little for this class
                return self._error(stored | {"class": stored["class"][1:]}, path)
        number, built = stored.get("id"), len(self._built)
        is_simple = "members" not in stored and "pydantic" not in stored
        if number is None or not is_simple or number in self._substituted:
            return self._build_error(classes, namespace, stored, path, None)
        # An attribute can refer to the error itself, as in Django's ValidationError.
        self._built[number] = early = _new_error(classes[0])
        self._reused.discard(number)
        error = self._build_error(classes, namespace, stored, path, early)
        if error is early or number not in self._reused:
            return error
        # Such an attribute has the wrong instance now, so it is omitted.
        while len(self._built) > built:
            self._built.popitem()
        self._built[number] = None
        self._substituted.add(number)
        return self._error(stored, path)

    def _build_error(
        self,
        classes: list[Any],
        namespace: _Json,
        stored: _Json,
        path: str,
        error: BaseException | None,
    ) -> BaseException:
        """Return `error` or a new instance, or a substitute if its own class would differ."""
        fields = self._fields(stored["attributes"], stored, path)
        fields.pop("__str__", None)
        text = self._message(stored, f"str({path})")
        if "group_args" in stored:
            listed = enumerate(stored["group_args"])
        else:
            listed = enumerate(stored["args"])
        args = tuple(self._part(each, f"{path}.args[{index}]") for index, each in listed)
        attributes, overrides = _split_omitted_slots(classes[0], fields)
        create: Callable[[Any], Any] = _new_error
        methods: _Json = {"__str__": _str_method(stored, text)}
        if type(fields.get("__notes__")) is Omitted:  # adding a note would read the others
            namespace["add_note"] = lambda *_: None
        for name, each in stored.get("results", {}).items():
            result = self._part(each, f"{path}.{name}()")
            namespace[name] = lambda _, result=result: result
        if issubclass(classes[0], BaseExceptionGroup):
            # `except*` reads the class of every member, so none can be omitted.
            listed = enumerate(stored["members"])
            members = [self._value(each, f"{path}.exceptions[{index}]") for index, each in listed]
            message = self._value(stored["args"][0], path)
            if "group_args" not in stored:
                args = (message, members)
            create = partial(_new_error_group, message, members)
        elif "pydantic" in stored and hasattr(classes[0], "from_exception_data"):
            details = self._part(stored["pydantic"], f"{path}.errors()")
            if type(details) is Omitted:
                overrides |= dict.fromkeys(("errors", "json", "error_count"), details)
                details = [fields.get("title", ""), []]
            create = partial(_new_validation_error, classes[0], details, stored["text"])
            methods["__repr__"] = methods["__str__"]
        parts = _ErrorParts(create, args, attributes, text, overrides, methods)
        error = self._instantiate(classes, namespace, parts, path, error)
        if inherits(classes[0], "urllib.HTTPError") and "file" in fields:
            _attach_file(error, fields["file"])
        self._unlinked.append((error, stored, path))
        return error

    def _instantiate(
        self,
        classes: list[type],
        namespace: _Json,
        parts: _ErrorParts,
        path: str,
        error: BaseException | None,
    ) -> BaseException:
        """Initialize `error` or a new instance, and replace it if it needs a substitute class."""
        if error is None:
            error = parts.create(classes[0])
        overrides = parts.overrides | _initialize(error, parts.args, parts.attributes)
        text = parts.text
        if not classes[0].__flags__ & _ALLOWS_SUBCLASSES:  # as in pydantic 2.9
            if self._is_released:
                text = str(error)
        elif _repr_reads_placeholder(error):
            rest = Refusal(self._reader, f"repr({path})", "needs a part that was not stored").text
            namespace["__repr__"] = lambda e: f"{type(e).__name__}({str(e)!r}, {rest()})"
        needs_members = overrides or namespace
        if needs_members or len(classes) > 1 or not _has_text(error, text):
            error = parts.create(_substitute(classes, overrides, namespace | parts.methods))
            _initialize(error, parts.args, parts.attributes)
        return error

    def _message(self, stored: _Json, path: str) -> object:
        if reason := stored.get("omitted", {}).get("__str__"):
            return self._omitted(path, reason)
        return self._part(stored["exact_text"], path) if "exact_text" in stored else stored["text"]

    def _watched_classes(self, module: str, name: str) -> list[Any]:
        """Return the error classes with a name, and have the run check for further ones."""
        known = self._classes(BaseException, [module, name])
        # Concurrent runs of a job create its local classes all the time.
        if not known or not ("<locals>" in name or declared_class(imported_module(module), name)):

            def is_created() -> bool:
                return not set(known).issuperset(_classes(BaseException, module, name))

            watched = self._reader.substitutions.watched
            watched.setdefault(f"{module}.{name}", (self._reader.step, is_created))
        return known

    def _error_classes(self, stored: _Json, path: str) -> tuple[list[Any], _Json]:
        """Return the classes with an error's name, or its bases and a substitute's members."""
        module, name = stored["class"][0]
        if classes := self._watched_classes(module, name):
            return classes, {}
        generated = stored.get("generated", {})  # stored data before 0.6.0 lacks them
        members: _Json = {"__module__": module, "__qualname__": name}
        if not (has_unknown_members := self._is_unimported(module)):
            if "generated" in stored and name not in generated:
                raise _MissingClassError(module, name)
            members[UNDEFINED] = True
            self._reader.warn(
                f"the class {module}.{name} is not defined yet, so a subclass of its bases "
                "replaces it; if it was renamed, keep that name as an alias of the class"
            )
        bases: list[Any] = []
        for each in stored["class"]:
            if found := self._watched_classes(*each):
                bases += [] if any(issubclass(base, found[0]) for base in bases) else found[:1]
            elif own := generated.get(each[1]):
                members = self._fields(own["attributes"], own, path) | members
            else:
                has_unknown_members = True
        if has_unknown_members and not self._is_released:
            refuse = Refusal(self._reader, path, f"needs the class {module}.{name} to be defined")
            members["__getattr__"] = lambda error, key: _missing_attribute(error, key, refuse)

        def current_class(error: object) -> type:  # the job can import it in its `except` block
            return next(iter(_classes(BaseException, module, name)), type(error))

        return bases, members | {"__class__": property(current_class)}


def _split_omitted_slots(cls: type, fields: _Json) -> tuple[_Json, _Json]:
    """Return the attributes to set on an instance, and the placeholders of omitted slots."""
    attributes: _Json = {}
    omitted_slots: _Json = {}
    for name, value in fields.items():
        # C code may assume the type of a slot, so a placeholder is never put into one.
        if type(value) is Omitted and is_slot(cls, name):
            omitted_slots[name] = value
        else:
            attributes[name] = value
    return attributes, omitted_slots


def _str_method(stored: _Json, text: object) -> Callable[[object], str]:
    """Return a substitute's `__str__`, which also shows the stored start of an omitted message."""
    start = ""
    if type(text) is Omitted:
        start = stored["text"]
    return lambda _: f"{start}{text}"


def _missing_attribute(error: object, name: str, refuse: Refusal) -> object:
    return object.__getattribute__(error, name) if name.startswith("__") else refuse(f".{name}")


def _new_error(cls: Any) -> Any:  # noqa: ANN401
    builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    try:
        return builtin.__new__(cls)
    except TypeError:  # a class of an extension module
        return cls.__new__(cls)


def _new_error_group(
    message: str, members: list[BaseException], cls: type[BaseExceptionGroup[BaseException]]
) -> BaseException:
    return BaseExceptionGroup.__new__(cls, message, members)


def _new_validation_error(base: Any, content: list[Any], text: str, cls: Any) -> Any:  # noqa: ANN401
    """Create an error of pydantic, which has no other constructor and hides its options."""
    title, details = content
    custom = importlib.import_module("pydantic_core").PydanticCustomError
    lines = [
        each
        if "url" in each
        else each | {"type": custom(each["type"], each["msg"], each.get("ctx"))}
        for each in details
    ]
    candidates = []
    for input_type, is_hidden in product(("python", "json"), (False, True)):
        error = cls.from_exception_data(title, lines, input_type, is_hidden)
        if [each["msg"] for each in base.errors(error)] == [each["msg"] for each in details]:
            if _has_text(error, text):
                return error
            candidates.append(error)
    if not candidates:
        raise NotStoredError("has messages that this version of pydantic does not produce")
    return candidates[0]


def _initialize(error: BaseException, args: tuple[object, ...], attributes: _Json) -> _Json:
    """Set the arguments and attributes of an error, and return the attributes that it rejects."""
    vars(BaseException)["args"].__set__(error, args)
    return set_attributes(error, attributes)


def _has_text(error: BaseException, text: object) -> bool:
    with suppress(Exception):
        return str(error) == text
    return False


def _repr_reads_placeholder(error: BaseException) -> bool:
    try:
        repr(error)
    except Exception as failure:  # noqa: BLE001  # the application's classes can raise anything
        return isinstance(failure, NotStoredError)
    return False


def _substitute(classes: list[Any], overrides: _Json, namespace: _Json) -> Any:  # noqa: ANN401
    # Each call of a function creates its local classes again. Any of them may be the one that the
    # job catches.
    for bases in (classes, classes[:1]):
        with suppress(Exception):
            return substitute_class(tuple(bases), overrides, namespace)
    raise NotStoredError("was not stored completely, and its class does not allow subclasses")


def _attach_file(error: Any, file: Any) -> None:  # noqa: ANN401
    """Make an HTTPError of urllib read and close `file`."""
    from urllib.response import addbase  # noqa: PLC0415  # slow to import

    if type(file) is ReleasedObject:
        vars(file).update(closed=False, close=lambda: None)
    stream: Any = OmittedStream(file) if issubclass(type(file), Omitted) else file
    addbase.__init__(error, stream)


def _classes(root: type[T], module: str, name: str) -> list[type[T]]:
    """Return the subclasses of `root` with a name, the newest first."""
    module = _MOVED.get((module, name), module)
    if module not in sys.modules and module.partition(".")[0] in sys.modules:
        with suppress(Exception):  # a package can import its modules on first use
            if not module.endswith("__main__"):
                importlib.import_module(module)
    found = declared_class(sys.modules.get(module), name)
    if found is not None and issubclass(found, root):
        return [found]
    classes: dict[type[T], None] = {}
    remaining = [root]
    while remaining:
        remaining += type.__subclasses__(cls := remaining.pop())
        # A script has another module name in a worker process, and when it is imported.
        is_in_module = cls.__module__ == module or not _MAIN.isdisjoint((module, cls.__module__))
        if cls.__qualname__ == name and is_in_module and SUBSTITUTE not in vars(cls):
            classes[cls] = None
    return list(islice(classes, _LOCAL_CLASSES))

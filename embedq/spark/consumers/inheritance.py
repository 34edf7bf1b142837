"""Determine the settings that a factory takes over from earlier calls of factories.

A helper that caches its session, or configures it only once, applies its settings in the first
call alone. The later calls that use it must have them too.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import TYPE_CHECKING

from embedq.spark.consumers import state
from embedq.spark.consumers.writes import OVERWRITE_MODE

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

Factory = Callable[[], "SparkSession"]

_log = logging.getLogger("embedq.spark")


@dataclass
class FactoryRecord:
    """What one call of a factory has done."""

    factory: Factory
    #: The session objects that it has received from `getOrCreate()` or returned, by their `id`.
    used: dict[int, SparkSession] = field(default_factory=dict)
    #: The ids of those that did not exist before the call.
    created: set[int] = field(default_factory=set)
    #: The options of each call of `getOrCreate()`.
    builders: list[Mapping[str, str]] = field(default_factory=list)
    #: All values that it has given to each setting, apart from options that all builders have.
    assigned: dict[str, set[str | None]] = field(default_factory=dict)
    #: The last value that it has given to each setting.
    latest: dict[str, str | None] = field(default_factory=dict)
    #: For a factory with `functools.cache`, what this call has set on its behalf, if known.
    cached: dict[Factory, state.Settings | None] = field(default_factory=dict)
    #: The settings of its handler.
    settings: state.Settings = field(default_factory=dict)
    #: The values that they would have without any factory.
    originals: state.Settings = field(default_factory=dict)
    #: Those of them that differ from the application's, which therefore cannot change them.
    fixed: set[str] = field(default_factory=set)

    @property
    def options(self) -> set[str]:
        """The settings that its builders name."""
        return {key for each in self.builders for key in each}

    @property
    def overwrites_dynamically(self) -> bool:
        """Whether the call had dynamic overwrite when it returned or failed."""
        return _is_dynamic({**self.latest, **self.settings}.get(OVERWRITE_MODE))

    def settings_for(self, factory: Factory) -> state.Settings:
        """Return what the call is known to have set as, or on behalf of, a cached factory."""
        return self.settings if self.factory is factory else self.cached.get(factory) or {}

    def complete(
        self, settings: state.Settings, replaced: state.Settings, originals: state.Settings
    ) -> None:
        """Add the final settings, the values that they replaced, and those before any factory."""
        self.settings = settings
        self.originals = {
            key: originals.get(key, replaced.get(key, value)) for key, value in settings.items()
        }
        for key in self.options:
            values = {each.get(key) for each in self.builders}
            if len(values) > 1:
                self.assigned.setdefault(key, set()).update(values - {None})
        for key in self.assigned.keys() | (replaced.keys() - self.options):
            self.assigned.setdefault(key, set()).add(settings[key])

    def find_fixed(
        self, application: state.Settings, named: Collection[str], earlier: Sequence[FactoryRecord]
    ) -> None:
        """Compare the settings with the application's, unless an earlier call has had them."""
        for key, value in self.settings.items():
            sources = [x for x in earlier if x.factory == self.factory or key not in named]
            same = [x for x in sources if (key, value) in x.settings.items()]
            if key in same[0].fixed if same else value != application.get(key):
                self.fixed.add(key)


@dataclass
class Inheritance:
    """The settings that a call has not named, but that its factory may give a script."""

    settings: dict[str, str | None] = field(default_factory=dict)
    #: The possible values of the settings that are ambiguous.
    candidates: dict[str, set[str | None]] = field(default_factory=lambda: defaultdict(set))

    def add_candidates(self, values: state.Settings) -> None:
        """Add one possible value for each of some settings."""
        for key, value in values.items():
            self.candidates[key].add(value)

    def prefer_dynamic_overwrite(self) -> None:
        """Choose dynamic if it is possible, because a wrong static overwrite deletes data."""
        if any(map(_is_dynamic, self.candidates.get(OVERWRITE_MODE, ()))):
            self.candidates[OVERWRITE_MODE].add(self.settings.get(OVERWRITE_MODE))
            self.settings[OVERWRITE_MODE] = "dynamic"

    def warn(self, factory: Factory, handler: str, session: SparkSession) -> None:
        """Warn about each setting for which the factory may need another value than it has."""
        actual = state.read_settings(session) if self.candidates else {}
        for key, values in sorted(self.candidates.items()):
            if values <= {actual.get(key)}:
                continue
            if key == OVERWRITE_MODE and _is_dynamic(actual.get(key)):
                choice = "dynamic overwrite, which keeps the other partitions"
            elif key in self.settings:
                choice = "the value of the cached session"
            else:
                choice = "the original value"
            _log.warning(  # without the values, which can be credentials
                "the Spark setting %r is ambiguous for %s: another session factory has set it, "
                "possibly in a helper that %s also uses and that runs only once; its calls get "
                "%s; pass the same function as spark= to these handlers, or set the value in "
                "every call of each factory",
                *(key, handler, getattr(factory, "__name__", "its factory"), choice),
            )


def inherit(
    factory: Factory,
    named: Mapping[str, object],
    earlier: Sequence[FactoryRecord],
    kept: SparkSession | None,
    *,
    may_be_active: bool,
    was_dynamic: bool,
    called: Sequence[Factory],
) -> Inheritance:
    """Return what a call inherits, apart from the settings that it has `named`.

    `earlier` has the calls on the same session and its copies. `kept` is the result of the call,
    unless it has received that object from `getOrCreate()`. If `may_be_active`, it can come from
    `getActiveSession()` instead of a cache. If `was_dynamic`, the factory has selected dynamic
    overwrite before, perhaps in a failed call or a lost session. `called` has the cached factories
    that were used during the call.
    """
    found = Inheritance()
    if same := [each for each in earlier if each.factory == factory]:
        found.settings.update(same[0].settings)
    else:
        if creator := next((each for each in earlier if id(kept) in each.created), None):
            earlier = [each for each in earlier if id(kept) in each.used]
            if may_be_active:
                found.add_candidates(creator.originals)
        for each in earlier:
            _add_record(found, each, factory, kept)
        if kept is not None:  # a handler can have been the first to call the helper
            found.add_candidates(state.HANDLER_OPTIONS.get(kept, {}))
        if was_dynamic:
            found.settings[OVERWRITE_MODE] = "dynamic"
    found.prefer_dynamic_overwrite()
    if kept is None:
        # These only cause a warning, because another thread can have used the cache.
        for record, cache in product(earlier, called):
            found.add_candidates(record.settings_for(cache))
    for key in named:
        found.settings.pop(key, None)
        found.candidates.pop(key, None)
    return found


def _add_record(
    found: Inheritance, record: FactoryRecord, factory: Factory, kept: SparkSession | None
) -> None:
    """Add what the call of another factory has, or may have, set on behalf of `factory`."""
    for cache, settings in record.cached.items():
        if cache is factory and kept is not None and settings is not None:
            found.settings.update(settings)
            return
    for key, values in record.assigned.items():
        found.candidates[key] |= values
    if id(kept) in record.created:
        # The helper can have returned at any time after any `getOrCreate()`.
        found.settings.update(record.settings)
        unset = {key for key in record.options if record.settings[key] is None}
        for options in record.builders:
            for key in record.assigned.keys() | unset:
                found.candidates[key].add(options.get(key, record.originals[key]))
    elif id(kept) in record.used:
        found.add_candidates({key: record.settings.get(key) for key in record.options})


def _is_dynamic(mode: str | None) -> bool:
    return mode is not None and mode.lower() == "dynamic"

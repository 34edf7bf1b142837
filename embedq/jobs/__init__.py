"""Background jobs: function calls with results, schedules and resumable steps."""

from embedq.support.moved_modules import MovedModules

#: By subpackage: the modules that release 0.4.0 had directly in this package.
_MOVED = {
    "encoding": "annotations codec marked_json values wrappers",
    "inspection": "actions explanation parameters search suggestions timeline unknown",
    "schedules": "schedule_definition schedule_fallback scheduler",
    "step_errors": "stored_errors stored_objects",
    "workflows": "call_digest concurrency continuation journal steps waits",
}

MovedModules(
    {
        f"{__name__}.{module}": f"{__name__}.{package}.{module}"
        for package, modules in _MOVED.items()
        for module in modules.split()
    }
).install()

"""Replace the code of a job, as a deployment does."""

import sys
from textwrap import dedent
from types import ModuleType

HEADER = "import asyncio, contextlib\nfrom embedq import *\nfrom embedq import patched\n"


class Deployment:
    """Loads versions of a module that defines `job`. `do(name)` is the effect of a step."""

    def __init__(self, app, monkeypatch, **options):
        self.effects, self.job = [], None
        self._app, self._monkeypatch, self._options = app, monkeypatch, options

    def module(self, name, source, **names):
        module = ModuleType(name)
        self._monkeypatch.setitem(sys.modules, name, module)
        vars(module).update(do=self.effects.append, **names)
        exec(compile(HEADER + dedent(source), f"{id(module)}.py", "exec"), vars(module))
        return module

    def deploy(self, source, **names):
        function = self.module("deployed", source, **names).job
        if self.job is None:
            self.job = self._app.job(function, name="job", **self._options)
        self.job.function = function
        return self.job

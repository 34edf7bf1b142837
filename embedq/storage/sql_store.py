"""The released import path of a module that has moved."""

from embedq.support.moved_modules import alias

alias(__name__, "embedq.storage.store")

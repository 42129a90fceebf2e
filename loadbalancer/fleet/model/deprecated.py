"""Members that `Backend` and `Instance` had up to 1.1.0, and that a user's backend may still call.

Class decorators add them, so type checkers do not see them and new code cannot rely on them. `fleet.adapters`
covers the other direction: the old methods that such a backend implements.
"""

import functools
import warnings
from collections.abc import Collection
from typing import Any, TypeVar, cast

ClassT = TypeVar("ClassT", bound=type)


def add_state_methods(backend_class: ClassT) -> ClassT:
    """Give `Backend` the members that are now those of its `storage`."""
    patched: Any = backend_class

    def get_storage(backend: Any, member: str) -> Any:
        # A current backend may be its own storage, and inherit these members from a base class that is listed
        # after `Backend`. The call is then meant for that class, and `backend.storage` would lead back here.
        if backend.storage is backend:
            return super(patched, backend)

        _warn(f"Backend.{member}", f"Backend.storage.{member}", stacklevel=4)
        return backend.storage

    async def read_state(self: Any) -> str:
        return cast(str, await get_storage(self, "read_state").read_state())

    async def write_state(self: Any, text: str, images: Collection[str] | None = None) -> None:
        await get_storage(self, "write_state").write_state(text)
        if images is None:
            return

        if text:
            await self.retain_artifacts(images)
        else:
            await self.remove_artifacts()

    def get_reset_command(self: Any) -> str:
        return cast(str, get_storage(self, "reset_command").reset_command)

    patched.read_state = read_state
    patched.write_state = write_state
    patched.reset_command = _InheritedAttribute(get_reset_command)
    return backend_class


class _InheritedAttribute:
    """Like a read-only `property`, except that an instance may set an attribute of the same name."""

    def __init__(self, get: Any) -> None:
        self._get = get

    def __get__(self, instance: object, _owner: type) -> object:
        return self if instance is None else self._get(instance)


def add_spec_alias(instance_class: ClassT) -> ClassT:
    """Let `Instance` accept `spec` for `identity`, both as an attribute and as a keyword argument."""
    patched: Any = instance_class
    initialize = patched.__init__

    @functools.wraps(initialize)
    def initialize_with_spec(self: Any, *args: Any, **kwargs: Any) -> None:
        if "spec" in kwargs:
            _warn("Instance(spec=…)", "Instance(identity=…)", stacklevel=3)
            kwargs["identity"] = kwargs.pop("spec")
        initialize(self, *args, **kwargs)

    def get_spec(self: Any) -> object:
        _warn("Instance.spec", "Instance.identity", stacklevel=3)
        return self.identity

    patched.__init__ = initialize_with_spec
    patched.spec = property(get_spec)
    return instance_class


def _warn(old_name: str, new_name: str, stacklevel: int) -> None:
    warnings.warn(f"{old_name} is deprecated; use {new_name}", DeprecationWarning, stacklevel=stacklevel)

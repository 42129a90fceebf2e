"""The base class of the options that are stored together."""

from collections.abc import Iterable
from functools import cache
from typing import Any, Self, cast

from pydantic import BaseModel, ConfigDict


class OptionGroup(BaseModel):
    """Options that are declared, stored and read in one form.

    Stored values pass through the validation of each field, so that must never become stricter without a
    migration. A new rule belongs in `config.loader`.
    """

    model_config = ConfigDict(frozen=True)

    @classmethod
    def select(cls, *sources: BaseModel) -> Self:
        """Return the options of this group, each from the last source that has it, or else its default."""
        defaults = cast(Self, _get_defaults(cls))
        values = {name: value for source in sources for name, value in vars(source).items()}
        return defaults.model_copy(update={name: values[name] for name in values.keys() & vars(defaults)})

    def list_edited(self, other: Self) -> list[str]:
        """Return the field names of the options that have another value in `other`."""
        return [name for name, value in vars(self).items() if value != getattr(other, name)]

    def with_options_of(self, other: Self, names: Iterable[str]) -> Self:
        return self.model_copy(update={name: getattr(other, name) for name in names})

    def to_json(self) -> dict[str, Any]:
        """Return the options that differ from their defaults, as they are stored."""
        return self.model_dump(mode="json", exclude_defaults=True)


@cache
def _get_defaults(group: type[OptionGroup]) -> OptionGroup:
    """A copy of this value takes a fraction of the time that pydantic needs to fill in each default."""
    return group()

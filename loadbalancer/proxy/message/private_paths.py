"""Private paths (`--private`), which clients cannot access, such as replica-to-replica endpoints.

`path_matcher` decides which requests are for such a path.
"""

from collections.abc import Iterable
from typing import Self

from loadbalancer.api.error_codes import ErrorCode
from loadbalancer.config.options.access_rules import get_members_prefix
from loadbalancer.config.values.path_patterns import list_private_entries
from loadbalancer.errors import LoadBalancerError
from loadbalancer.proxy.message.path_matcher import PathMatcher
from loadbalancer.proxy.message.strip_prefix import StripPrefix


class PrivatePathError(LoadBalancerError):
    """The path is private. The client gets a 404, as if the path did not exist."""

    code = ErrorCode.NOT_FOUND
    status = 404


class PrivatePaths(PathMatcher):
    """The private paths of a service."""

    @classmethod
    def from_options(
        cls,
        prefixes: Iterable[str],
        members_path: str = "",
        strip_prefix: StripPrefix | None = None,
        *,
        is_exact: bool = False,
    ) -> Self | None:
        """Build the matcher from the options, or return None if no path is private.

        Args:
            prefixes: The values of `--private`.
            members_path: The path on which replicas receive the member list, or empty if there is none. The
                parent path becomes private too: `/cluster` for `/cluster/members`.
            strip_prefix: The prefix that is removed before forwarding, or None.
            is_exact: Whether `/admin` leaves `/admin.json` open.
        """
        members_prefixes = [get_members_prefix(members_path)] if members_path else []
        if not is_exact:
            prefixes = [entry for prefix in prefixes for entry in list_private_entries(prefix)]
        all_prefixes = [*prefixes, *members_prefixes]
        return cls(all_prefixes, strip_prefix) if all_prefixes else None

    def get_rejection(self, target: bytes, head: bytes = b"") -> PrivatePathError | None:
        """Return the 404 error to respond with if a request target is private, or None if it is public.

        Args:
            head: The head of the forwarded request, if it may have a `SCRIPT_NAME` header.
        """
        if not (self.covers(target) or (head and self.covers_without_script_name(target, head))):
            return None
        return PrivatePathError(f"'{target.partition(b'?')[0].decode('latin-1')}' does not exist")

"""Remembers the packages of the active program, and tells operators how those of this node differ.

The log has only a digest of the packages. The lists serve messages alone, so no decision depends on them.
"""

from collections.abc import Mapping

from octopii.program import describe_needed_packages
from octopii.replica.core.local_node import LocalNode
from octopii.replica.deploy.standby import Standby
from octopii.wire.peer_messages import DeployStatus


class ActivePackages:
    """Keeps the list in the data directory, as soon as this node or a connected member has these packages."""

    def __init__(self, node: LocalNode, standby: Standby) -> None:
        self._directory = node.directory
        self._standby = standby
        self._recorded = ""  # the digest of the list that this process has last recorded

    def step(self, reports: Mapping[int, DeployStatus]) -> None:
        """Record the list of a program that has become active."""
        active = self._standby.active_name
        if active.packages in ("", self._recorded):
            return
        # A report cuts a long list short, so this node's own report does not replace its full list.
        lists = [self._directory.program.packages, *(each.versions for each in reports.values())]
        if packages := active.find_packages(lists):
            self._directory.identity.add_package_list(packages)
            self._recorded = active.packages

    def describe_difference(self) -> str:
        """Say which packages the active program needs, with a space at the end; empty if this node has them."""
        active = self._standby.active_name
        if active.packages in ("", self._standby.own_name.packages):
            return ""
        packages = active.find_packages(self._directory.identity.identity.package_lists)
        if not packages:
            digest = active.packages.removeprefix("-")
            return f'The active program has other packages; look for "packages {digest}" in earlier log output. '
        needed = describe_needed_packages(packages, self._directory.program.packages)
        return needed and f"The active program needs {needed}. "

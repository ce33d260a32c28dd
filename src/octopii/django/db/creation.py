"""The databases of `manage.py test`. A cluster has one database, so each of them is a node in a process of its own.

`TEST["NODES"]` in the settings of the connection has their addresses, by the suffix of the clone. `TEST["KEY_NODES"]`
has the nodes of the cluster's first part, which keep the keys of all its parts. Django passes these settings
to the processes of `--parallel`.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from typing import Any, Final

from django.db import OperationalError
from django.db.backends.base.creation import BaseDatabaseCreation

from octopii.django.db.cluster import close_client, shell_command

_processes: Final[dict[str, "subprocess.Popen[str]"]] = {}  # by address
_key_nodes: Final[dict[str, dict[str, str]]] = {}  # by cluster


class DatabaseCreation(BaseDatabaseCreation):
    """Starts and stops the nodes. They keep nothing, so `--keepdb` has no effect."""

    @property
    def _nodes(self) -> dict[str, str]:
        nodes: dict[str, str] = self.connection.settings_dict["TEST"].setdefault("NODES", {})
        return nodes

    def test_db_signature(self) -> tuple[str, ...]:
        """Aliases of one cluster share a node in tests too, unless they differ in their part or in `TEST["NAME"]`.

        Two parts of one node would share the turn, and a `TestCase` opens a transaction in each database.
        """
        settings = self.connection.settings_dict
        return (
            settings["ENGINE"],
            str(settings["NAME"]),
            str(settings["OPTIONS"].get("part")),
            str(settings["TEST"]["NAME"]),
        )

    def create_test_db(self, *args: Any, **options: Any) -> Any:
        """Start a node, and run the migrations on it."""
        self._leave_cluster()
        self._start_node("")
        settings = self.connection.settings_dict
        cluster = repr((settings["NAME"], settings["TEST"]["NAME"]))
        settings["TEST"]["KEY_NODES"] = _key_nodes.setdefault(cluster, self._nodes)
        return super().create_test_db(*args, **options | {"keepdb": False})

    def destroy_test_db(
        self, old_database_name: Any = None, verbosity: int = 1, keepdb: bool = False, suffix: str | None = None
    ) -> None:
        """Stop a node."""
        super().destroy_test_db(old_database_name, verbosity, False, suffix)

    def set_as_test_mirror(self, primary_settings_dict: Mapping[str, Any]) -> None:
        """Use the nodes of another alias."""
        self._leave_cluster()
        super().set_as_test_mirror(primary_settings_dict)
        settings = self.connection.settings_dict
        settings["OPTIONS"] = settings["OPTIONS"] | {"part": primary_settings_dict["OPTIONS"].get("part")}
        self._nodes.update(primary_settings_dict["TEST"].get("NODES", {}))
        settings["TEST"]["KEY_NODES"] = primary_settings_dict["TEST"].get("KEY_NODES")

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        """Return the settings for one process of `--parallel`."""
        return {**self.connection.settings_dict, "NAME": self._nodes[str(suffix)]}

    def _get_test_db_name(self) -> str:
        return self._nodes[""]

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:
        return self._nodes[""]

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:
        self._start_node(suffix)
        environment = {name: value for name, value in os.environ.items() if not name.startswith("OCTOPII_")}
        with tempfile.TemporaryDirectory() as directory:
            for node, action in (("", ".backup"), (suffix, ".restore")):
                command = [*shell_command(self.get_test_db_clone_settings(node)), f"{action} {directory}/copy.db"]
                subprocess.run(command, check=True, env=environment, stdout=subprocess.DEVNULL)

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        close_client({**self.connection.settings_dict, "NAME": test_database_name})
        _key_nodes.clear()  # a later run in this process starts new nodes
        _processes.pop(test_database_name).communicate("\n")

    def _leave_cluster(self) -> None:
        """A module may have kept `connection.cluster` when it was imported. Tests must not reach the cluster by it."""
        settings = self.connection.settings_dict
        self.connection.close()
        if settings["NAME"] not in _processes:
            close_client(settings)
        settings["TEST"] = settings["TEST"] | {"NODES": {}}  # an alias that is a copy of another one shares its dict

    def _start_node(self, suffix: str) -> None:
        state_machine = self.connection.settings_dict["TEST"].get("STATE_MACHINE", "octopii.django:DjangoSqlite")
        part = self.connection.settings_dict["OPTIONS"].get("part") or ""
        process = subprocess.Popen(
            [sys.executable, "-m", "octopii.django.db.temporary_node", state_machine, part],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"PYTHONPATH": os.pathsep.join(map(str, sys.path))},
            start_new_session=True,  # Ctrl-C lets the running test finish
        )
        assert process.stdout is not None
        if not (address := process.stdout.readline().strip()):
            process.communicate()
            raise OperationalError(f"the node for tests did not start with {state_machine}; its error is above")
        self._nodes[suffix], _processes[address] = address, process

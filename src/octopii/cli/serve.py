"""`octopii serve`: runs one node of a cluster as a process.

Standard output gets one line, when the node listens. Log output goes to standard error. It has only what an operator
needs to know, and stays empty while everything works.

This module reads the settings, and decides the hash seed. That may restart the process, which then repeats all of its
imports. So whatever needs a node or a client belongs in `node_process.py`.
"""

from pathlib import Path
from typing import Annotated, Any, Literal

import typer

from octopii.base.network import split_addresses
from octopii.cli.common import DEFAULT_MACHINE, RenamedFromOption, file_option, one_line_errors
from octopii.cli.hash_seed import HashSeed, first_seed
from octopii.cli.imports import frozen_imports
from octopii.cli.log_output import LogFormatOption, set_up_logging
from octopii.config import Config
from octopii.errors import ConfigError
from octopii.own_entry import with_own_entry


def parse_peers(peers: list[str]) -> dict[int, str]:
    """Parse "2=HOST:PORT" options; raises `ConfigError`."""
    found: dict[int, str] = {}
    for text in peers:
        node_id, equals, address = text.partition("=")
        if not equals or not node_id.isascii() or not node_id.isdigit():
            raise ConfigError(f'--peer has to be "ID=HOST:PORT", not {text!r}', field="peers")
        if int(node_id) in found:
            raise ConfigError(f"--peer names node {node_id} twice", field="peers")
        found[int(node_id)] = address
    return found


def parse_tls_clients(options: list[str]) -> dict[str, str]:
    """Parse "NAME=ROLE,..." options; raises `ConfigError`."""
    found: dict[str, str] = {}
    for text in split_addresses(",".join(options)):
        name, equals, role = map(str.strip, text.rpartition("="))
        if not equals:
            raise ConfigError(f'--tls-clients has to be "NAME=ROLE,...", not {text!r}', field="tls_clients")
        if found.setdefault(name, role) != role:
            raise ConfigError(f"--tls-clients gives {name!r} two roles; keep one", field="tls_clients")
    return found


TlsNodeNamesOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME,...", help="Names in the nodes' certificates of another CA; see docs/security.md."),
]
TlsClientsOption = Annotated[
    list[str] | None,
    typer.Option(metavar="NAME=ROLE,...", help="Names in clients' certificates, each with read, write or admin."),
]
HttpOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT", help="Serve the status page, probes, metrics and calls over HTTP; see docs/http.md."
    ),
]
InsecureViewsOption = Annotated[
    bool,
    typer.Option("--insecure-views", help="Without TLS, let other hosts see and change jobs on the status page."),
]
MembersOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT,...",
        envvar="OCTOPII_MEMBERS",
        help="All members, the same on every node; replaces --node-id, --peer and --initial-leader.",
    ),
]
DataDirOption = Annotated[
    str | None,
    typer.Option(metavar="DIR", help="Directory of the log and the snapshots.", show_default="octopii-ID"),
]
RestoreOption = Annotated[
    str | None,
    typer.Option(
        metavar="BACKUP", help="Begin a new cluster with a backup file or an archive; needs an empty directory."
    ),
]
ArchiveOption = Annotated[
    str | None,
    typer.Option(
        metavar="URL|DIR", help="Back up continuously to s3://BUCKET/PREFIX or a directory; see docs/backups.md."
    ),
]
SkipEntryOption = Annotated[
    list[int] | None,
    typer.Option(metavar="INDEX", help="Skip this log entry when applying; see docs/troubleshooting.md."),
]
OnDivergenceOption = Annotated[
    Literal["halt", "resync"] | None,
    typer.Option(
        metavar="ACTION",
        help="halt or resync: what to do if this node's state differs from the majority; see docs/troubleshooting.md.",
        show_default="halt",
    ),
]
AcceptReplayOption = Annotated[
    bool, typer.Option("--accept-replay", help="Serve what changed code makes of the log; see docs/deploy.md.")
]


def serve(
    members: MembersOption = None,
    node_id: Annotated[
        int | None, typer.Option(metavar="ID", min=1, help="Id of this node in the cluster.", show_default="1")
    ] = None,
    bind: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address to listen on.", show_default="127.0.0.1:5001")
    ] = None,
    advertise: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address that others use.", show_default="--bind")
    ] = None,
    peer: Annotated[
        list[str] | None, typer.Option(metavar="ID=HOST:PORT", help="Another initial member; repeat for each.")
    ] = None,
    data_dir: DataDirOption = None,
    state_machine: Annotated[str, typer.Option(metavar="MODULE:CLASS", help="The state machine.")] = DEFAULT_MACHINE,
    renamed_from: RenamedFromOption = "",
    http: HttpOption = None,
    insecure_views: InsecureViewsOption = False,
    initial_leader: Annotated[
        bool,
        typer.Option("--initial-leader", help="Bootstrap the cluster; if several nodes have it, the lowest id does."),
    ] = False,
    no_bootstrap: Annotated[
        bool, typer.Option("--no-bootstrap", help="Never create an empty cluster; wait for one, or for --restore.")
    ] = False,
    config: Annotated[Path | None, file_option("Settings file; options override it.", metavar="FILE.toml")] = None,
    restore: RestoreOption = None,
    skip_entry: SkipEntryOption = None,
    on_divergence: OnDivergenceOption = None,
    accept_replay: AcceptReplayOption = False,
    program: Annotated[
        str | None, typer.Option(metavar="NAME", help="Name of the program, in place of a hash; see docs/deploy.md.")
    ] = None,
    tls_ca: Annotated[Path | None, file_option("The cluster's CA (PEM).")] = None,
    tls_cert: Annotated[Path | None, file_option("This node's certificate (PEM).")] = None,
    tls_key: Annotated[Path | None, file_option("The certificate's key (PEM).")] = None,
    tls_node_names: TlsNodeNamesOption = None,
    tls_clients: TlsClientsOption = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="Listen beyond loopback without TLS.")] = False,
    log_format: LogFormatOption = "text",
    archive: ArchiveOption = None,
) -> None:
    """Run one node until SIGTERM or Ctrl-C.

    \b
    A cluster of one node:
      octopii serve --members 127.0.0.1:5001
    The first of three nodes; the others differ in --bind, or in their host name:
      octopii serve --bind 127.0.0.1:5001 \\
        --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003
    """
    output = set_up_logging(log_format)
    settings = {
        "members": members,
        "node_id": node_id,
        "bind_addr": bind,
        "advertise_addr": advertise,
        "data_dir": data_dir,
        "is_initial_leader": True if initial_leader else None,
        "allow_bootstrap": False if no_bootstrap else None,
        "on_divergence": on_divergence,
        "accept_replay": True if accept_replay else None,
        "program": program,
        "archive": archive,
        "tls_ca_file": tls_ca,
        "tls_certificate_file": tls_cert,
        "tls_key_file": tls_key,
        "tls_node_names": tls_node_names or None,
        "insecure": True if insecure else None,
    }
    overrides: dict[str, Any] = {name: value for name, value in settings.items() if value is not None}
    with one_line_errors():
        if peer:
            overrides["peers"] = parse_peers(peer)
        if tls_clients:
            overrides["tls_clients"] = parse_tls_clients(tls_clients)
        chosen = _read_settings(config, overrides)
        seed = HashSeed()
        seed.match(chosen.effective_data_dir, if_empty=seed.id_prefix or first_seed(chosen), settings=config)
        with frozen_imports():
            from octopii.cli.node_process import run_node

        run_node(
            chosen,
            state_machine,
            seed,
            output,
            renamed_from=renamed_from,
            skip_entries=skip_entry or [],
            backup=restore,
            http=http,
            insecure_views=insecure_views,
        )


def _read_settings(file: Path | None, options: dict[str, Any]) -> Config:
    """Combine the settings file with the options, and find the node's entry in the member list."""
    config = Config.from_toml(file, **options) if file is not None else Config(**options)
    if config.members and "node_id" in options:
        raise ConfigError("with --members, the cluster assigns the ids: remove --node-id", field="node_id")
    if config.rolling_deploys is None:
        config = config.replace(rolling_deploys=True)
    return with_own_entry(config, may_choose_bind=file is None and "bind_addr" not in options)

"""Commands for a running cluster that are one call of a client each: call, propose, query, compact, transfer-leader."""

from typing import Annotated

import msgspec
import typer

from octopii.cli.common import (
    Cluster,
    JsonOption,
    argument_bytes,
    cluster_command,
    print_change,
    print_json,
    print_result,
)
from octopii.cli.terminal import print_json_text, print_text
from octopii.cli.typed_calls import load_method, parse_arguments, printable_result, with_key, with_whole_result
from octopii.errors import ConfigError
from octopii.typed import ConsistencyName
from octopii.typed.method import check_idempotency_key

CommandArgument = Annotated[str, typer.Argument(metavar="COMMAND", help="The command; - reads it from standard input.")]

KeyOption = Annotated[
    str | None,
    typer.Option(metavar="KEY", help="Apply the command once: a repetition with this key gets the first result."),
]


@cluster_command()
def call(
    cluster: Cluster,
    method: Annotated[
        str, typer.Argument(metavar="MODULE:CLASS.METHOD", help="A command or query of a typed state machine.")
    ],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="NAME=VALUE", help="Its arguments; lists, dicts and objects as JSON."),
    ] = None,
    part: Annotated[
        str | None, typer.Option(metavar="NAME", help="The part of a composite, if several have the class.")
    ] = None,
    idempotency_key: KeyOption = None,
    as_json: JsonOption = False,
) -> None:
    """Call a command or query of a typed state machine and print its result.

    A result that is no text is printed as JSON.

    \b
    Example:
      octopii call inventory:Inventory.add item=apples count=3
    """
    chosen = load_method(method, part)
    values = parse_arguments(chosen, arguments or [])
    chosen = with_whole_result(with_key(chosen, idempotency_key, arguments or []))
    with cluster.connect() as client:
        result = client.call(chosen.options(timeout=cluster.timeout), **values)
    result = printable_result(chosen, result)
    if as_json:
        print_json({"result": msgspec.to_builtins(result)})
    elif isinstance(result, str):
        print_text(result)
    elif result is not None:
        print_json_text(msgspec.json.encode(result).decode())


@cluster_command()
def propose(
    cluster: Cluster, command: CommandArgument, idempotency_key: KeyOption = None, as_json: JsonOption = False
) -> None:
    """Replicate a command and print its result.

    For typed state machines, use `octopii call`.

    \b
    Example:
      octopii propose "SET color blue"
    """
    try:
        key = None if idempotency_key is None else check_idempotency_key(idempotency_key)
    except ValueError as error:
        raise ConfigError(f"--idempotency-key: {error}", field="idempotency_key") from None
    with cluster.connect() as client:
        print_result(client.propose(argument_bytes(command), idempotency_key=key), as_json=as_json)


@cluster_command()
def query(
    cluster: Cluster,
    command: CommandArgument,
    consistency: Annotated[
        ConsistencyName, typer.Option(metavar="LEVEL", help="Consistency of the read: linearizable, lease or stale.")
    ] = "linearizable",
    as_json: JsonOption = False,
) -> None:
    """Query the state machine and print the result.

    \b
    Example:
      octopii query "GET color"
    """
    with cluster.connect() as client:
        print_result(client.query(argument_bytes(command), consistency=consistency), as_json=as_json)


@cluster_command()
def transfer_leader(
    cluster: Cluster,
    node_id: Annotated[int, typer.Argument(metavar="ID", min=1, help="The voter that becomes the leader.")],
    as_json: JsonOption = False,
) -> None:
    """Transfer leadership to a voter."""
    with cluster.connect() as client:
        client.transfer_leader(node_id)
        print_change(f"node {node_id} leads", {"leader": node_id}, as_json=as_json)


@cluster_command()
def compact(cluster: Cluster, as_json: JsonOption = False) -> None:
    """Compact the state of every replica.

    This happens at the same log index everywhere. The cluster also does it by itself, every `compact_interval`.
    """
    with cluster.connect() as client:
        index = client.compact()
        print_change(f"compacted at entry {index}", {"index": index}, as_json=as_json)

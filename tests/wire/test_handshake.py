"""The handshake: who may connect, and the errors for the others, on both sides."""

import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from octopii.errors import BadCertificate, RefusedError, RemovedNode, WipedNode, WrongCluster
from octopii.version import BASE_VERSION, __version__
from octopii.wire.frames import (
    MAX_HANDSHAKE_FRAME_BYTES,
    CorruptFrame,
    FrameTooLarge,
    FrameType,
    MalformedMessage,
    NotOctopii,
    Preface,
    PrefaceRefused,
    UnexpectedMessage,
    UnsupportedVersion,
    WireError,
    encode_frame,
    encode_preface,
)
from octopii.wire.handshake import (
    ConnectionKind,
    Handshake,
    Hello,
    HelloCheck,
    LocalIdentity,
    NodeBusy,
    Refusal,
    RefusalKind,
    SharedSettings,
    check_hello,
    client_handshake,
    decode_hello,
    decode_refusal,
    encode_hello,
    encode_refusal,
    error_from_refusal,
)
from tests.wire.samples import named

CLUSTER, OTHER = b"c" * 16, b"d" * 16


def storage(node_id: int) -> bytes:
    return bytes([node_id]) * 16


def node(node_id: int, **info: object) -> Hello:
    hello = Hello(
        kind=ConnectionKind.NODE,
        node_id=node_id,
        storage_id=storage(node_id),
        cluster_id=CLUSTER,
        incarnation=bytes([node_id]) * 8,
    )
    return msgspec.structs.replace(hello, **info)


def standing(**info: object) -> LocalIdentity:
    members = {number: storage(number) for number in (1, 2, 3)}
    ours = LocalIdentity(
        node_id=1, cluster_id=CLUSTER, storage_id=storage(1), member_storage_ids=members, removed_members={9}
    )
    return msgspec.structs.replace(ours, **info)


def refusal_kind(refusal: Refusal | None) -> RefusalKind | None:
    return None if refusal is None else refusal.kind


def admit(hello: Hello) -> None:
    """Refuse nothing."""


# --- rules ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("hello", "info", "expected"),
    [
        (node(2), {}, None),
        (node(2, target=1), {}, None),
        (node(2, kind=ConnectionKind.DATA), {}, None),
        (node(2, cluster_id=b""), {}, None),  # a member that was never appended to
        (node(7), {}, None),  # not yet a member as far as we have applied
        (node(7, cluster_id=b""), {}, None),
        (node(2), {"cluster_id": b"", "member_storage_ids": {}}, None),  # we are the empty one
        (node(2), {"member_storage_ids": {2: b""}}, None),  # named, never met
        (node(2, target=3), {}, RefusalKind.WRONG_NODE),
        (node(1), {}, RefusalKind.SELF_CONNECTION),
        (node(1, storage_id=storage(8)), {}, RefusalKind.SAME_ID),
        (node(2, cluster_id=OTHER), {}, RefusalKind.WRONG_CLUSTER),
        (node(7, cluster_id=OTHER), {}, RefusalKind.WRONG_CLUSTER),
        (node(9), {}, RefusalKind.REMOVED_NODE),
        (node(9, cluster_id=b""), {}, RefusalKind.REMOVED_NODE),
        (node(2, storage_id=storage(5)), {}, RefusalKind.WIPED_NODE),
        (node(2, storage_id=storage(5), cluster_id=b""), {}, RefusalKind.WIPED_NODE),
        (node(2, group=2), {}, RefusalKind.WRONG_GROUP),
        (Hello(kind=ConnectionKind.CLIENT), {}, None),
        (Hello(kind=ConnectionKind.CLIENT, cluster_id=CLUSTER), {}, None),
        (Hello(kind=ConnectionKind.CLIENT, cluster_id=OTHER), {}, RefusalKind.WRONG_CLUSTER),
        (Hello(kind=ConnectionKind.CLIENT, group=2), {}, RefusalKind.WRONG_GROUP),
        (Hello(kind=ConnectionKind.CLIENT, cluster_id=OTHER), {"cluster_id": b""}, None),
    ],
)
def test_rules(hello: Hello, info: dict[str, object], expected: RefusalKind | None) -> None:
    """Whom member 1 admits, in a cluster of 1, 2 and 3 from which 9 was removed."""
    assert refusal_kind(check_hello(hello, standing(**info))) is expected


@pytest.mark.parametrize(
    ("kind", "name", "admitted"),
    [
        (ConnectionKind.NODE, "node-2", True),
        (ConnectionKind.DATA, "node-2", True),
        (ConnectionKind.NODE, "node-3", False),
        (ConnectionKind.NODE, "node-02", False),
        (ConnectionKind.NODE, "NODE-2", False),
        (ConnectionKind.NODE, "client", False),
        (ConnectionKind.NODE, "client-2", False),
        (ConnectionKind.DATA, "client", False),
        (ConnectionKind.NODE, None, False),
        (ConnectionKind.CLIENT, "client", True),
        (ConnectionKind.CLIENT, "client-billing", True),
        (ConnectionKind.CLIENT, "node-2", True),
        (ConnectionKind.CLIENT, "node-9", False),
        (ConnectionKind.CLIENT, "node-02", False),
        (ConnectionKind.CLIENT, "clients", False),
        (ConnectionKind.CLIENT, "node-", False),
        (ConnectionKind.CLIENT, "node", False),
        (ConnectionKind.CLIENT, "", False),
        (ConnectionKind.CLIENT, None, False),
    ],
)
def test_certificates(kind: ConnectionKind, name: str | None, admitted: bool) -> None:
    """With TLS, the name of the certificate must match kind and id."""
    hello = Hello(kind=ConnectionKind.CLIENT) if kind is ConnectionKind.CLIENT else node(2, kind=kind)
    refusal = check_hello(hello, standing(uses_tls=True), certificate=named(name))
    assert refusal_kind(refusal) is (None if admitted else RefusalKind.BAD_CERTIFICATE)
    assert check_hello(hello, standing(), certificate=named(name)) is None


def test_a_bad_certificate_comes_before_everything_else() -> None:
    """A node without a valid certificate learns nothing about the cluster."""
    refusal = check_hello(node(9, cluster_id=OTHER), standing(uses_tls=True), certificate=named("node-2"))
    assert refusal is not None
    assert refusal.kind is RefusalKind.BAD_CERTIFICATE
    assert CLUSTER.hex() not in refusal.text


def test_a_dialler_notices_that_an_address_leads_elsewhere() -> None:
    """If addresses were mixed up, the error names both ids."""
    refusal = check_hello(node(2), standing(), expected=3)
    assert refusal is not None
    text = "node 2 listens at this address, not node 3; check the address of node 3"
    assert (refusal.kind, refusal.text) == (RefusalKind.WRONG_NODE, text)


def test_a_client_checks_nodes_too() -> None:
    """A client does not know the members, but checks the cluster id and the certificate of a node."""
    pinned = LocalIdentity(cluster_id=CLUSTER, uses_tls=True)
    assert check_hello(node(2), pinned, certificate=named("node-2")) is None
    assert (
        refusal_kind(check_hello(node(2, cluster_id=OTHER), pinned, certificate=named("node-2")))
        is RefusalKind.WRONG_CLUSTER
    )
    assert refusal_kind(check_hello(node(2), pinned, certificate=named("client"))) is RefusalKind.BAD_CERTIFICATE


@pytest.mark.parametrize(
    ("refusal_kind", "error"),
    [
        (RefusalKind.WRONG_CLUSTER, WrongCluster),
        (RefusalKind.WIPED_NODE, WipedNode),
        (RefusalKind.REMOVED_NODE, RemovedNode),
        (RefusalKind.BAD_CERTIFICATE, BadCertificate),
        (RefusalKind.BUSY, NodeBusy),
    ],
)
def test_refusals_become_the_errors_of_the_tree(refusal_kind: RefusalKind, error: type[Exception]) -> None:
    """Each refusal becomes the matching exception with its text, also on the other side."""
    refusal = decode_refusal(encode_refusal(Refusal(refusal_kind, "because", 3)))
    assert type(error_from_refusal(refusal)) is error
    assert str(error_from_refusal(refusal)) == "because"


# --- the exchange -----------------------------------------------------------------------------------------------


def pair(
    dialer_hello: Hello, acceptor_hello: Hello, *, at_dialer: HelloCheck = admit, at_acceptor: HelloCheck = admit
) -> tuple[Handshake, Handshake]:
    dialer = Handshake(dialer_hello, at_dialer, dialer=True)
    return dialer, Handshake(acceptor_hello, at_acceptor, dialer=False)


def run(dialer: Handshake, acceptor: Handshake, *, step: int = 1 << 20) -> tuple[bytes, bytes]:
    """Exchange bytes between both sides in pieces of `step` until no more arrive. Returns the unread bytes of each
    side.
    """
    to_acceptor, to_dialer = dialer.start(), acceptor.start()
    while to_acceptor or to_dialer:
        if to_acceptor and acceptor.peer is None and acceptor.error is None:
            piece, to_acceptor = to_acceptor[:step], to_acceptor[step:]
            to_dialer += acceptor.receive(piece)
        elif to_dialer and dialer.peer is None and dialer.error is None:
            piece, to_dialer = to_dialer[:step], to_dialer[step:]
            to_acceptor += dialer.receive(piece)
        else:
            break
    return to_dialer, to_acceptor


@pytest.mark.parametrize("step", [1, 7, 1 << 20])
def test_both_sides_learn_who_the_other_is(step: int) -> None:
    """The handshake takes one round trip, however the bytes are split."""
    dialer, acceptor = pair(node(2, target=1, last_index=7), node(1))
    assert run(dialer, acceptor, step=step) == (b"", b"")
    assert acceptor.peer == node(2, target=1, last_index=7)
    assert dialer.peer == node(1)
    assert dialer.version == acceptor.version == 1


def test_an_acceptors_refusal_reaches_the_dialler_as_its_error() -> None:
    """A wiped node learns that it was wiped when it connects to a member."""
    dialer, acceptor = pair(
        node(2, storage_id=storage(5)), node(1), at_acceptor=lambda hello: check_hello(hello, standing())
    )
    run(dialer, acceptor)
    assert isinstance(dialer.error, WipedNode)
    assert isinstance(acceptor.error, WipedNode)
    assert (dialer.was_refused, acceptor.was_refused) == (True, False)
    assert dialer.peer is acceptor.peer is None


def test_a_refusal_always_fits_the_handshake() -> None:
    """The text of a refusal arrives, however long the name of a certificate is."""
    secure = standing(uses_tls=True)
    dialer, acceptor = pair(
        node(2), node(1), at_acceptor=lambda hello: check_hello(hello, secure, certificate=named("\U0001f419" * 5000))
    )
    run(dialer, acceptor)
    assert isinstance(dialer.error, BadCertificate)


def test_a_diallers_refusal_reaches_the_acceptor_as_its_first_frame() -> None:
    """A wiped node also learns it when a member connects to it."""
    dialer, acceptor = pair(
        node(1), node(2, storage_id=storage(5)), at_dialer=lambda hello: check_hello(hello, standing(), expected=2)
    )
    _, rest = run(dialer, acceptor)
    assert isinstance(dialer.error, WipedNode)
    assert not dialer.was_refused  # the error is about the other: a member must not take it for its own
    [(frame_type, payload)] = acceptor.decoder.feed(rest)
    assert frame_type == FrameType.REFUSAL
    assert decode_refusal(payload).kind is RefusalKind.WIPED_NODE


def test_frames_right_behind_the_handshake_are_kept() -> None:
    """Frames that follow the handshake at once are returned, with the limit for admitted peers."""
    dialer, acceptor = pair(node(2), node(1))
    large = bytes(MAX_HANDSHAKE_FRAME_BYTES + 1)
    dialer.receive(acceptor.receive(dialer.start()) + encode_frame(FrameType.RAFT, large))
    assert dialer.peer is not None
    assert [(kind, bytes(payload)) for kind, payload in dialer.decoder.feed(b"")] == [(FrameType.RAFT, large)]


def test_an_acceptor_of_another_version_refuses_in_words() -> None:
    """Both sides learn the versions of the other."""
    dialer = Handshake(node(2), admit, dialer=True, versions=(3, 4))
    acceptor = Handshake(node(1), admit, dialer=False, versions=(1, 2))
    run(dialer, acceptor)
    for side, theirs in ((dialer, (1, 2)), (acceptor, (3, 4))):
        assert isinstance(side.error, UnsupportedVersion)
        assert side.error.theirs == theirs


def test_a_busy_node_says_so_before_it_was_asked() -> None:
    """A node can refuse a connection in its preface, before it gets a hello."""
    dialer, acceptor = pair(node(2), node(1))
    dialer.receive(acceptor.refuse(RefusalKind.BUSY, "node 1 has all the connections it may have"))
    assert isinstance(dialer.error, PrefaceRefused)
    assert "all the connections" in str(dialer.error)
    assert isinstance(acceptor.error, RefusedError)


PREFACE = encode_preface(Preface())


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", NotOctopii),
        (PREFACE + encode_frame(FrameType.RAFT, b"\x90"), UnexpectedMessage),
        (PREFACE + encode_frame(FrameType.WELCOME, encode_hello(node(2))), UnexpectedMessage),
        (PREFACE + encode_frame(200, b""), UnexpectedMessage),
        (PREFACE + encode_frame(FrameType.HELLO, b""), MalformedMessage),
        (PREFACE + encode_frame(FrameType.HELLO, encode_hello(node(0))), MalformedMessage),
        (PREFACE + encode_frame(FrameType.HELLO, encode_hello(node(2, storage_id=b"short"))), MalformedMessage),
        (PREFACE + encode_frame(FrameType.HELLO, bytes(MAX_HANDSHAKE_FRAME_BYTES + 1))[:20], FrameTooLarge),
        (PREFACE + encode_frame(FrameType.HELLO, b"\x90")[:-1] + b"\x91", CorruptFrame),
    ],
)
def test_an_acceptor_refuses_what_is_no_handshake(data: bytes, error: type[Exception]) -> None:
    """Random bytes and other, oversized or corrupt frames close the connection with a specific error."""
    acceptor = Handshake(node(1), admit, dialer=False)
    acceptor.receive(data)
    assert type(acceptor.error) is error
    assert acceptor.peer is None
    assert acceptor.receive(PREFACE) == b"", "nothing more is said"


def test_a_client_cannot_act_as_a_node() -> None:
    """A connection to a client is refused."""
    dialer = Handshake(Hello(kind=ConnectionKind.CLIENT), admit, dialer=True)
    dialer.receive(PREFACE + encode_frame(FrameType.WELCOME, encode_hello(Hello(kind=ConnectionKind.CLIENT))))
    assert isinstance(dialer.error, UnexpectedMessage)


def test_silence_is_not_an_error_and_costs_nothing() -> None:
    """For an incomplete preface, the handshake waits. The caller has the time limit."""
    acceptor = Handshake(node(1), admit, dialer=False)
    assert acceptor.receive(PREFACE[:-1]) == b""
    assert acceptor.error is None
    assert acceptor.peer is None


@given(st.binary(max_size=200), st.booleans(), st.booleans())
def test_random_bytes_end_in_an_error_or_a_wait(data: bytes, dialer: bool, greeted: bool) -> None:
    """`receive` raises no exception, and random bytes admit no peer."""
    side = Handshake(node(1), admit, dialer=dialer)
    side.receive((PREFACE if greeted else b"") + data)
    assert side.peer is None
    assert side.error is None or isinstance(side.error, WireError)


def test_mutated_hellos_are_admitted_only_if_well_formed() -> None:
    """A changed hello in an intact frame is either valid and within the limits, or refused."""
    rng = random.Random(2)
    hello = encode_hello(node(2, target=1, address="host:5001", last_index=1 << 40))
    for _ in range(5000):
        broken = bytearray(hello)
        for _ in range(rng.randrange(1, 4)):
            broken[rng.randrange(len(broken))] = rng.randrange(256)
        try:
            found = decode_hello(bytes(broken))
        except MalformedMessage:
            continue
        assert decode_hello(encode_hello(found)) == found
        check_hello(found, standing())


def test_a_newer_hello_with_more_fields_is_understood() -> None:
    """Fields that a later version adds at the end are ignored."""
    fields = msgspec.msgpack.decode(encode_hello(node(2)))
    assert decode_hello(msgspec.msgpack.encode([*fields, {"new": [1, 2, 3]}])) == node(2)
    assert decode_hello(msgspec.msgpack.encode([int(ConnectionKind.CLIENT)])) == Hello(kind=ConnectionKind.CLIENT)


@pytest.mark.parametrize(("used", "error"), [(b"", None), (CLUSTER, None), (OTHER, WrongCluster)])
def test_a_client_insists_on_its_cluster(used: bytes, error: type[RefusedError] | None) -> None:
    """A client sends the id of its cluster, and both sides refuse if the node belongs to another one."""
    client = client_handshake(used, uses_tls=False, certificate=None)
    acceptor = Handshake(node(1), lambda hello: check_hello(hello, standing()), dialer=False)
    run(client, acceptor)
    assert type(client.error) is type(acceptor.error) is (error or type(None))
    other = client_handshake(used, uses_tls=False, certificate=None)
    run(other, Handshake(node(1), admit, dialer=False))
    assert type(other.error) is (error or type(None)), "also where the node would let it in"
    for refusal in filter(None, (client.error, other.error)):
        assert f"the client has used cluster {used.hex()}, but the node belongs to cluster {CLUSTER.hex()}" in str(
            refusal
        )
        assert "create a new client" in str(refusal)


@pytest.mark.parametrize(("kind", "size"), [(ConnectionKind.DATA, 1 << 20), (ConnectionKind.CLIENT, 1000)])
def test_only_clients_are_bound_by_max_frame_bytes(kind: ConnectionKind, size: int) -> None:
    """A member's log may have larger entries than this node accepts from clients."""
    hello = node(2, kind=kind) if kind is ConnectionKind.DATA else Hello(kind=kind)
    dialer = Handshake(hello, admit, dialer=True)
    acceptor = Handshake(node(1), admit, dialer=False, max_frame_bytes=1000)
    dialer.receive(acceptor.receive(dialer.start()))
    assert acceptor.decoder.feed(encode_frame(FrameType.RAFT, bytes(size)))
    if kind is ConnectionKind.CLIENT:
        with pytest.raises(WireError):
            acceptor.decoder.feed(encode_frame(FrameType.REQUEST, bytes(size + 1)))


@pytest.mark.parametrize(("dialer", "kind"), [(False, 1), (False, 2), (True, 1)])
def test_octopii_0_1_is_refused_with_both_versions(dialer, kind):
    """Its hello ends with a number where the incarnation is. Both sides get the reason."""
    hello = msgspec.msgpack.encode([kind, 2, CLUSTER, storage(2), 0, 1, "", 11, 0, 0, 1 << 24])
    own = Handshake(node(1), lambda _: None, dialer=dialer)
    sent = own.receive(
        encode_preface(Preface()) + encode_frame(FrameType.WELCOME if dialer else FrameType.HELLO, hello)
    )
    assert isinstance(own.error, RefusedError)
    assert f"node 1 runs Octopii {__version__} and cannot talk to Octopii 0.1" in str(own.error)
    assert sent.endswith(encode_frame(FrameType.REFUSAL, encode_refusal(Refusal(RefusalKind.OTHER, str(own.error), 1))))


def node_of_version(node_id, cluster_version):
    return node(node_id, settings=SharedSettings(1.0, 0.1, *[1000] * 7, cluster_version=cluster_version))


@pytest.mark.parametrize("old_dials", [False, True])
@pytest.mark.parametrize(("cluster_version", "release"), [(0, "1.0 or 1.1"), (3, "1.2"), (8, "1.7")])
def test_a_node_before_1_8_is_refused_with_both_ways_out(old_dials, cluster_version, release):
    own = Handshake(node_of_version(1, BASE_VERSION), admit, dialer=not old_dials)
    hello = encode_hello(node_of_version(2, cluster_version))
    sent = own.receive(PREFACE + encode_frame(FrameType.HELLO if old_dials else FrameType.WELCOME, hello))
    assert str(own.error) == (
        f"node 1 runs Octopii {__version__} and cannot talk to node 2, which runs Octopii {release}: upgrade the "
        "cluster to 1.8 first, or stop all nodes and upgrade them together; see docs/upgrade.md"
    )
    assert sent.endswith(encode_frame(FrameType.REFUSAL, encode_refusal(Refusal(RefusalKind.OTHER, str(own.error), 1))))


@pytest.mark.parametrize(("cluster_version", "is_admitted"), [(8, False), (9, True), (10, True)])
def test_a_client_needs_a_node_of_1_8_or_later(cluster_version, is_admitted):
    client = client_handshake(b"", uses_tls=False, certificate=None)
    run(client, Handshake(node_of_version(1, cluster_version), admit, dialer=False))
    assert (client.error is None) == is_admitted


def test_the_hello_of_a_client_names_its_release():
    acceptor = Handshake(node(1), admit, dialer=False)
    run(client_handshake(b"", uses_tls=False, certificate=None), acceptor)
    assert acceptor.peer.release == __version__


@pytest.mark.parametrize("address", ["", "h" * 200 + ":5001"])
@pytest.mark.parametrize("kind", [ConnectionKind.NODE, ConnectionKind.DATA])
def test_only_the_handshake_for_data_fills_packets_in_both_directions(kind, address):
    """Its frames stay within the limit of the released versions."""
    dialer, acceptor = pair(node(1, kind=kind, address=address), node(2, address=address))
    run(dialer, acceptor)
    for side in (dialer, acceptor):
        size = len(encode_hello(side.peer))
        assert size == 4096 if kind is ConnectionKind.DATA else size < 500

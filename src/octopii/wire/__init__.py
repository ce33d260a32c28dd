"""Converts between bytes and messages, for connections between nodes, and between clients and nodes.

This package has no sockets, clocks or event loops.

    frames      how messages are framed in a stream: preface, header, checksum, limits
    handshake   the first exchange on a connection, and the rules for admitting a peer
    entries     the content of log entries, and the results of commands
    requests    requests and replies of clients, and all messages between nodes except Raft's
    fields      the query for the typed fields of the state machine
    peers       all messages between nodes, as frames

How to use a connection, from either side:

    handshake = Handshake(hello, check_hello, dialer=...)
    send(handshake.start())
    while handshake.peer is None and handshake.error is None:
        send(handshake.receive(read()))
    data = b""                                 # the first feed returns frames that came with the handshake
    while True:
        for frame_type, payload in handshake.decoder.feed(data):
            ...                                # decode_request, decode_reply, decode_peer_frame
        data = read()

Every decoder accepts arbitrary bytes. It returns a value within the limits, or raises a `WireError`; then close the
connection. docs/internals/wire-format.md describes the formats for other programs.
"""

"""The server side of a QUIC connection, with aioquic's client in memory."""

import os
import ssl

import trustme
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnection
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from loadbalancer.net.udp import CONNECTION_ID_BYTES
from loadbalancer.proxy.http3.quic import QuicServerConnection, make_quic_config

ADDRESS = ("192.0.2.1", 443)


def install_certificate(handshake, name):
    issued = trustme.CA().issue_cert("localhost")
    handshake.certificate = x509.load_pem_x509_certificate(issued.cert_chain_pems[0].bytes())
    handshake.certificate_private_key = load_pem_private_key(issued.private_key_pem.bytes(), None)


def make_established_server():
    client = QuicConnection(configuration=QuicConfiguration(alpn_protocols=["h3"], verify_mode=ssl.CERT_NONE))
    client.connect(ADDRESS, 0.0)
    server = QuicServerConnection(
        lambda: (os.urandom(CONNECTION_ID_BYTES), os.urandom(16)),
        install_certificate,
        configuration=make_quic_config(60),
        original_destination_connection_id=client.original_destination_connection_id,
    )

    for step in range(10):
        now = step / 20
        for data, _ in client.datagrams_to_send(now):
            server.receive_datagram(data, (ADDRESS, b""), now)
        for data, _ in server.datagrams_to_send(now):
            client.receive_datagram(data, ADDRESS, now)
    return server


def test_late_ack_causes_only_one_probe():
    server = make_established_server()
    server.send_stream_data(server.get_next_available_stream_id(is_unidirectional=True), b"data")
    assert len(server.datagrams_to_send(1.0)) == 1

    timeout = server.get_timer()
    server.handle_timer(timeout)

    assert len(server.datagrams_to_send(timeout)) == 1

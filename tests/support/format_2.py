"""Turns a service's state into a document of format 2, from which a test can remove what a release lacked."""

from loadbalancer.migrations.formats import decode_document


def to_format_2(text):
    return {"members": [], "replica_headers": []} | decode_document(text) | {"format": 2}

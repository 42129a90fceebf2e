"""Turns a service's state into a document of format 2, from which a test can remove what a release lacked."""

from loadbalancer.migrations.formats import decode_document


def to_format_2(text):
    state = {"members": [], "replica_headers": []} | decode_document(text) | {"format": 2}

    owners = [(state, "applied"), (state.get("change") or {}, "spec")]
    owners += [(record, "options") for record in state.get("deployments", ())]
    for owner, key in owners:
        if (config := owner.get("config")) is not None:
            owner[key] = config.pop("spec", {})
            config["operation"] = config.get("operation", {}) | config.pop("data", {})
    return state

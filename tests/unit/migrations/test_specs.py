"""Completing and comparing the specs of earlier releases."""

import pytest

from loadbalancer.migrations.specs import add_template_digests, diff_specs, select_late_options


def test_a_returning_service_keeps_only_the_options_that_its_versions_may_lack():
    assert select_late_options({"heartbeat_path": "/up", "host": ["shop"]}) == {"heartbeat_path": "/up"}


def test_only_a_template_of_the_same_image_gets_the_digest_of_its_version():
    web, same, other = {"image_id": "a"}, {"image_id": "a"}, {"image_id": "b"}
    processes = [{"container_template": same}, {"container_template": other}, {}]
    spec = {"container_template": web, "processes": processes}

    add_template_digests({"image_id": "a", "image_content_digest": "content", "spec": spec})

    assert [each.get("image_content_digest") for each in (web, same, other)] == ["content", "content", None]


@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        ({"port": 80, "files": "a"}, {"port": 81, "files": "b"}, ["replica-port"]),
        ({"env": [["A", "1"], ["B", "1"]]}, {"env": [["B", "1"], ["A", "2"]]}, ["env.A"]),
        ({"processes": [{"name": "mail"}]}, {"processes": [{"name": "mail", "replicas": 2}]}, []),
        ({"cron": [{"name": "report"}]}, {"cron": [{"name": "report", "command": "run"}]}, ["cron.report"]),
    ],
)
def test_only_an_edit_that_needs_a_deployment_is_a_difference(old, new, keys):
    assert diff_specs(old, new) == keys

"""Which instance a replica's reason reports."""

from loadbalancer.config.service_spec import ServiceVersion
from loadbalancer.fleet.model.identity import ReplicaIdentity
from loadbalancer.fleet.model.instance import Instance
from loadbalancer.fleet.model.replica import Replica


async def test_same_words_do_not_make_a_reason_that_of_an_earlier_instance() -> None:
    identity = ReplicaIdentity("shop-1", 1)
    replica = Replica(identity, ServiceVersion())
    first, second = Instance(identity), Instance(identity)

    for instance in (first, second):
        instance.fail("exited with status 1")
        replica.mark_down(instance, "exited with status 1")
    assert (replica.is_explained_by(first), replica.is_explained_by(second)) == (False, True)

    replica.explain("it is ejected")
    assert not replica.is_explained_by(second)

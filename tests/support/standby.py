"""Records of the holder of the leader lock."""

from loadbalancer.backends.docker.state.leader_lock import LockHolder


def make_holder(name: int) -> LockHolder:
    return LockHolder("process", "here", str(name), "1")

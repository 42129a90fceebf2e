"""Every listening socket is assigned to a serving proxy process, if there is one."""

from hypothesis import given
from hypothesis import strategies as st

from loadbalancer.workers.socket_assignment import assign_sockets


@given(st.lists(st.booleans(), min_size=1, max_size=16))
def test_each_socket_has_one_serving_worker(serving: list[bool]) -> None:
    shares = assign_sockets(serving)
    for index, share in enumerate(shares):
        assert index in share, "a worker always has its own socket"
        assert share == sorted(set(share))
        if not serving[index]:
            assert share == [index]
    if any(serving):
        for index, served in enumerate(serving):
            accepted_by = [
                worker for worker, share in enumerate(shares) if serving[worker] and index in share
            ]
            assert len(accepted_by) == 1
            if served:
                assert accepted_by == [index], "a worker that serves has its socket alone"


def test_next_serving_worker_takes_over_socket() -> None:
    assert assign_sockets([True, True, True]) == [[0], [1], [2]]
    assert assign_sockets([True, False, True]) == [[0], [1], [1, 2]]
    assert assign_sockets([True, True, False]) == [[0, 2], [1], [2]]
    assert assign_sockets([False, False, True]) == [[0], [1], [0, 1, 2]]
    assert assign_sockets([False, False]) == [[0], [1]]
    assert assign_sockets([True, True], sockets=5) == [[0, 2, 4], [1, 3]]
    assert assign_sockets([True, False], sockets=3) == [[0, 1, 2], [1]]

"""The log gives advice only for a problem that needs it. On a whole control plane in virtual time."""

import pytest

from loadbalancer.api.log_codes import LogCode
from loadbalancer.backends.process.output_buffer import OutputBuffer
from loadbalancer.fleet.health.probe.prober import make_refused_miss
from loadbalancer.fleet.model.inspector import InstanceInspector
from loadbalancer.fleet.rules.exit_reasons import describe_kill
from loadbalancer.fleet.rules.reason_codes import Reason, ReasonCode
from tests.support.control.process_types import start
from tests.support.control.rig import service_table
from tests.support.fleet.fakes import advance_time

STATUS_CODES = (
    LogCode.SERVICE_IMPAIRED,
    LogCode.SERVICE_DOWN,
    LogCode.SERVICE_STOPPED,
    LogCode.SERVICE_SERVING,
)


async def start_shop(world, replicas):
    await start(world, service_table("shop", replicas=replicas))
    await advance_time(20)
    return world.engines["shop"], world.controllers["shop"].pool.replica_set.replicas[0]


def kill_and_refuse(engine, replica):
    """Kill a replica, and have its successors refuse heartbeats until the result is called."""
    probe, known = engine.probe, set(engine.containers)

    async def refuse(host, port):
        container = engine.find_by_port(port)
        is_known = container is not None and container.id in known
        return await probe(host, port) if is_known else make_refused_miss("172.17.0.2", port)

    engine.probe = refuse
    engine.terminate(engine.find_by_name(replica.hostname), describe_kill(9))
    return lambda: setattr(engine, "probe", probe)


def list_notices(world):
    return [record for code in (LogCode.REPLICA_NOT_READY, *STATUS_CODES) for record in world.logged(code)]


@pytest.mark.virtual_time
async def test_slow_restart_gets_no_further_line(world):
    engine, replica = await start_shop(world, 3)
    finish_start = kill_and_refuse(engine, replica)
    await advance_time(20)
    assert world.controllers["shop"].sampler.monitor.get_diagnosis().state == "impaired"

    finish_start()
    await advance_time(20)
    assert replica.is_in_rotation
    assert list_notices(world) == []


@pytest.mark.parametrize(("replicas", "early"), [(3, []), (1, [LogCode.SERVICE_DOWN])])
@pytest.mark.virtual_time
async def test_advice_comes_once_the_restart_has_failed(world, replicas, early):
    kill_and_refuse(*await start_shop(world, replicas))
    await advance_time(20)
    assert [(record["code"], record.get("remedy")) for record in list_notices(world)] == [
        (code, None) for code in early
    ]

    await advance_time(60)
    assert "0.0.0.0" in world.logged(LogCode.REPLICA_DOWN)[-1]["reason"]
    assert "--start-timeout" in str(list_notices(world)[-1])


@pytest.mark.virtual_time
async def test_start_of_another_version_is_no_plain_restart(world):
    engine, replica = await start_shop(world, 3)
    kill_and_refuse(engine, replica)
    await advance_time(2)
    assert replica.is_restarting

    replica.set_target(replica.target.model_copy(update={"number": 2}))
    assert replica.is_restarting  # Its own version still starts, beside the other one.

    replica.give_up_lost_instance()
    assert not replica.is_restarting


@pytest.mark.virtual_time
async def test_shutdown_ends_the_status_checks(world):
    kill_and_refuse(*await start_shop(world, 1))
    world.controllers["shop"].prepare_stop()
    await advance_time(20)
    assert list_notices(world) == []


@pytest.mark.parametrize("log_tail", ["FATAL ERROR: JavaScript heap out of memory", ""])
@pytest.mark.virtual_time
async def test_log_tail_replaces_the_missed_heartbeats(world, log_tail):
    engine, replica = await start_shop(world, 3)
    output = OutputBuffer()
    replica.instance.attach(InstanceInspector(output.read, recent_output=output.select_recent))
    output.append("settings loaded")
    await advance_time(10)

    engine.hung.add(replica.instance.id)
    await advance_time(0.5)
    output.append(log_tail)
    await advance_time(20)

    assert replica.reason.output == log_tail
    assert len(world.logged(LogCode.REPLICA_EXIT_EXPLAINED)) == bool(log_tail)


@pytest.mark.parametrize(("signal", "is_explained"), [(6, True), (15, False)])
@pytest.mark.virtual_time
async def test_abort_during_the_stop_timeout_replaces_the_missed_heartbeats(world, signal, is_explained):
    engine, replica = await start_shop(world, 3)
    hung = replica.instance
    engine.hung.add(hung.id)
    await world.controllers["shop"].pool.replica_set.wait_until(lambda: hung.failure)

    await advance_time(1)
    hung.mark_exited(describe_kill(signal), "the last line")
    await advance_time(10)
    assert bool(replica.reason.output) is is_explained


@pytest.mark.virtual_time
async def test_restart_that_waits_for_the_network_is_logged(world):
    engine, replica = await start_shop(world, 3)
    kill_and_refuse(engine, replica)
    await advance_time(2)

    replica.instance.report_problem(Reason("its node is unreachable", ReasonCode.NODE_UNREACHABLE))
    await advance_time(10)
    assert world.logged(LogCode.SERVICE_IMPAIRED)


@pytest.mark.virtual_time
async def test_process_that_has_just_opened_its_port_is_not_told_to_use_another(world):
    engine, replica = await start_shop(world, 3)
    kill_and_refuse(engine, replica)
    await advance_time(2)

    starting = replica.instance
    starting.attach(InstanceInspector(starting.output, find_listen_addresses=lambda: [starting.address]))
    await advance_time(70)
    assert world.logged(LogCode.REPLICA_DOWN)[-1]["reason_code"] is ReasonCode.NOT_LISTENING

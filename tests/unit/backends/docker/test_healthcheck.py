"""Which containers are replaced when Docker health checks fail."""

from loadbalancer.backends.docker.containers.healthcheck import (
    SUSPECT_TIMEOUT_SECONDS,
    ContainerHealth,
    HealthcheckEvaluator,
    parse_health,
)


def make_health(number: int, status: str, failing: int = 0, start: int = 1) -> ContainerHealth:
    """Describe a container of the replica with a number, which has been started so many times."""
    return ContainerHealth(
        f"{number}/{start}", f"S{number}", "image", status, failing, has_passed=status == "healthy"
    )


def select_replacements(checks: HealthcheckEvaluator, *fleet: ContainerHealth, now: float = 0) -> list[str]:
    return [one.container for one in checks.select_for_replacement(fleet, now)]


HEALTHY = [make_health(number, "healthy") for number in (1, 2, 3)]


def test_ignores_check_that_never_passed() -> None:
    checks = HealthcheckEvaluator()
    assert select_replacements(checks, *(make_health(number, "unhealthy", 3) for number in (1, 2, 3))) == []
    assert not checks.needs_recheck


def test_replaces_single_unhealthy_container() -> None:
    checks = HealthcheckEvaluator()
    assert select_replacements(checks, *HEALTHY) == []
    assert select_replacements(checks, make_health(1, "unhealthy", 3), *HEALTHY[1:]) == ["1/1"]
    assert select_replacements(checks, make_health(1, "unhealthy", 3), make_health(2, "")) == ["1/1"], (
        "others have no check"
    )


def test_replaces_one_first_when_all_fail() -> None:
    checks = HealthcheckEvaluator()
    select_replacements(checks, *HEALTHY)
    late = make_health(3, "healthy", 2)  # its third failure is near
    assert select_replacements(
        checks, make_health(1, "unhealthy", 3), make_health(2, "unhealthy", 3), late
    ) == ["1/1"]
    others = make_health(2, "unhealthy", 4), make_health(3, "unhealthy", 3)
    assert select_replacements(checks, *others, now=10) == [], "its replacement is not there yet"
    assert select_replacements(checks, make_health(1, "starting", start=2), *others, now=20) == []
    assert select_replacements(checks, make_health(1, "unhealthy", 3, start=2), *others, now=90) == ["1/2"]
    assert select_replacements(checks, *others, now=100 + SUSPECT_TIMEOUT_SECONDS) == ["2/1"], (
        "it has left the fleet"
    )


def test_replaces_others_once_replacement_is_healthy() -> None:
    checks = HealthcheckEvaluator()
    select_replacements(checks, *HEALTHY)
    unhealthy = make_health(2, "unhealthy", 4), make_health(3, "unhealthy", 4)
    assert select_replacements(checks, make_health(1, "unhealthy", 3), *unhealthy) == ["1/1"]
    new = make_health(1, "healthy", start=2)
    assert select_replacements(checks, new, *unhealthy) == []
    assert checks.needs_recheck
    assert select_replacements(checks, new, make_health(2, "healthy"), make_health(3, "unhealthy", 5)) == [
        "3/1"
    ]
    assert not checks.needs_recheck


def test_checks_again_after_a_pause_until_enough_checks_have_failed() -> None:
    checks = HealthcheckEvaluator()
    for streak, replaced in enumerate(([], [], ["paused"])):
        details = {
            "Id": "paused",
            "Image": HEALTHY[0].image,
            "Config": {"Labels": {}, "Healthcheck": {"Retries": 2}},
            "State": {"Health": {"Status": "unhealthy", "FailingStreak": streak}},
        }
        assert select_replacements(checks, parse_health(details), *HEALTHY) == replaced
        assert checks.needs_recheck == (not replaced)

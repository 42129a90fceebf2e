"""The options that say how the proxy treats a service's requests. `ServiceOptions` inherits them."""

from typing import Annotated, Literal

from pydantic import Field

from loadbalancer.api.defaults import DEFAULT_RING
from loadbalancer.config.lints.numbers import describe_short_seconds
from loadbalancer.config.options.access_rules import DenyList, HiddenEndpoint, PerRoute
from loadbalancer.config.options.group import OptionGroup
from loadbalancer.config.options.middleware import MiddlewareOptions
from loadbalancer.config.options.route_tables import ROUTE_GUIDE, RouteTableOptions
from loadbalancer.config.values.traits import (
    AppliesIf,
    FileOnly,
    Guide,
    HoldsPath,
    Lint,
    NeedsReplicas,
)
from loadbalancer.config.values.types import (
    HashOn,
    LoadFactor,
    OptionalPrefix,
    PathPatterns,
    RetryConditions,
    Seconds,
    SecondsOrZero,
    ShortSeconds,
    StickyName,
    Weights,
)
from loadbalancer.routing.own_ring import OwnRing
from loadbalancer.routing.policy_file import PolicyFile
from loadbalancer.routing.policy_table import PolicyName, describe_policy

_POLICY_PROBLEM = 'has no effect with this policy; write policy = "consistent-hash", or remove the key'
_NEEDS_RING = AppliesIf(lambda settings: describe_policy(settings.policy).uses_ring, _POLICY_PROBLEM)
_NEEDS_KEY = AppliesIf(
    lambda settings: isinstance(settings.policy, PolicyFile) or _NEEDS_RING.condition(settings),
    _POLICY_PROBLEM,
)


class RequestOptions(MiddlewareOptions, OptionGroup):
    """These options are part of a version, so a rollback restores them. An edit restarts no replica."""

    hsts: Annotated[
        int,
        AppliesIf(
            lambda settings: settings.uses_https or settings.trusted_proxies,
            "has no effect without HTTPS; give the server acme-email, tls-cert or trusted-proxies",
        ),
        Guide("guides/https.md#automatic-https"),
    ] = Field(
        0,
        ge=0,
        le=63_072_000,
        description="Browsers insist on HTTPS for this many seconds after a visit. The value is the "
        "`max-age` of the `Strict-Transport-Security` header, and 0 adds no such header. Start with a few "
        "minutes, because browsers insist even if the certificate expires.",
        examples=["hsts = 300"],
    )

    members_path: Annotated[
        OptionalPrefix,
        HiddenEndpoint(),
        NeedsReplicas(),
        Guide("learning/sample-services.md"),
    ] = Field(
        "",
        description="The load balancer sends the list of all replicas to this path of each replica. Set it "
        "if the replicas must find each other, for example to replicate their state. Clients cannot reach "
        "the path.",
        examples=['members-path = "/cluster/members"'],
    )

    policy: Annotated[
        PolicyName | PolicyFile,
        HoldsPath("file", read_into="policy"),
        Guide("reference/scaling.md#load-balancing-policies"),
    ] = Field(
        "consistent-hash",
        description="This load balancing policy chooses the replica for each request. `consistent-hash` "
        "sends requests with the same `hash-on` key to the same replica. `peak-ewma` and `prequal` are best "
        "at avoiding a slow replica. You can also name a `.py` file that defines `pick(key, replicas)`.",
        examples=['policy = "peak-ewma"'],
    )

    weights: Annotated[Weights, Guide("reference/scaling.md#weights")] = Field(
        "",
        description="Replicas get requests in proportion to these weights, written as `HOSTNAME=WEIGHT` with "
        "commas between them. A weight ranges from 0 to 1,000, and an unlisted replica has 1. A replica with "
        "weight 0 gets no new clients while another is in rotation, which drains it or makes it a backup.",
        examples=['weights = "shop-1=3,shop-2=2"'],
    )

    ring: Annotated[
        Literal["classic", "classic-modified", "classic-sha256", "default"] | OwnRing,
        _NEEDS_RING,
        HoldsPath("file", read_into="ring"),
        Guide("learning/consistent-hashing.md#built-in-rings"),
    ] = Field(
        DEFAULT_RING,
        description="The policy `consistent-hash` uses this hash ring. You can also name a `.py` file with "
        "your own hash functions.",
        examples=['ring = "classic-sha256"'],
    )

    load_factor: Annotated[
        LoadFactor,
        _NEEDS_RING,
        Guide("learning/consistent-hashing.md#bounded-loads"),
    ] = Field(
        1.25,
        allow_inf_nan=False,
        description="The policy `consistent-hash` skips a replica whose load has reached this multiple of "
        "the average. If the client has sent the key, the replica is not skipped until it has 8 waiting "
        "requests. With 0, no replica is skipped for its load.",
        examples=["load-factor = 2"],
    )

    hash_on: Annotated[
        HashOn,
        _NEEDS_KEY,
        Guide("reference/scaling.md#load-balancing-policies"),
    ] = Field(
        "request-id",
        description="The policy `consistent-hash` uses this part of a request as its key, and sends equal "
        "keys to the same replica. Choose `request-id`, `client-ip`, `path`, `header:NAME`, `cookie:NAME` or "
        "`query:NAME`. A policy file gets the same key.",
        examples=['hash-on = "header:X-Tenant"'],
    )

    sticky: Annotated[StickyName, Guide("guides/autoscaling.md#sticky-sessions")] = Field(
        "",
        description="The load balancer sets a cookie with this name, which keeps each client on one replica "
        "while that replica is in rotation. With `header:NAME`, it uses the session ID that the replicas "
        "return in that header instead.",
        examples=['sticky = "lb-shop"'],
    )

    private: Annotated[
        PathPatterns,
        DenyList(hides_paths=True),
        Guide("guides/middleware.md#limit-who-can-connect"),
    ] = Field(
        (),
        description="Clients get 404 for these paths and everything below them. Their requests never reach a "
        "replica. A `*` matches any characters within one segment, and a last segment such as `*.sql` "
        "matches at any depth. `/admin` and `/admin/*` also block `/admin.json`, but `/admin/**` does not.",
        examples=['private = ["/internal", "/users/*/export", "/*.sql"]'],
    )

    route: Annotated[dict[str, RouteTableOptions], PerRoute(), FileOnly(), ROUTE_GUIDE] = Field(
        {},
        description="Each table below this key gives one path, and everything below it, its own access "
        "controls, rate limit, response headers or redirect. A request must pass the service's controls, "
        "and those of every route that matches.",
        examples=['route."/admin".allow = "203.0.113.0/24"'],
    )

    connect_timeout: ShortSeconds = Field(
        3.0,
        description="The load balancer waits at most this many seconds for a replica to accept a connection.",
        examples=["connect-timeout = 1"],
    )

    response_timeout: Annotated[
        Seconds,
        Guide("guides/health-checks.md#allow-for-a-slow-application"),
    ] = Field(
        60.0,
        description="A replica has this many seconds to begin its response, and as long again for each "
        "further part. After that, the client gets 504, or a response that has begun is aborted.",
        examples=["response-timeout = 300"],
    )

    tunnel_idle_timeout: SecondsOrZero = Field(
        0.0,
        description="The load balancer closes a WebSocket, another tunnel or an event stream after this many "
        "seconds without data. With 0, it leaves them open.",
        examples=["tunnel-idle-timeout = 3600"],
    )

    buffering: Annotated[
        Literal["auto", "on", "off"],
        Guide("reference/proxy.md#buffering"),
    ] = Field(
        "auto",
        description="The load balancer can store the bodies of requests and responses, so that a slow client "
        "does not occupy a replica. `auto` does so mainly for gunicorn and for servers without keep-alive. "
        "Use `on` for any other server with a fixed number of workers, and `off` if your application must "
        "read an upload as it arrives.",
        examples=['buffering = "on"'],
    )

    connection_reuse: Annotated[
        Literal["on", "off"],
        Guide("reference/proxy.md#connection-reuse"),
    ] = Field(
        "on",
        description="With `on`, an HTTP/1.1 connection to a replica may carry one request after another. "
        "`off` opens a connection for each request, which helps if your server causes 502s by closing "
        "connections without notice.",
        examples=['connection-reuse = "off"'],
    )

    retry_on: Annotated[
        RetryConditions,
        Guide("guides/health-checks.md#keep-serving-through-failures"),
    ] = Field(
        "",
        description="If a replica responds with one of these statuses, from 500 to 599, the request tries "
        "one more replica. The request must be safe to repeat, as a GET is. Add `idempotency-key` if your "
        "application recognizes duplicates by that header, which then makes any request safe to repeat.",
        examples=["retry-on = [502, 503]"],
    )

    hedge_after: Annotated[
        SecondsOrZero,
        Lint(describe_short_seconds),
        Guide("guides/health-checks.md#keep-serving-through-failures"),
    ] = Field(
        0.0,
        description="A GET or HEAD request that has waited this many seconds is also sent to a second "
        "replica, and the first good response wins. 0 turns this off.",
        examples=["hedge-after = 0.5"],
    )

    max_concurrency: Annotated[
        int,
        Guide("reference/health.md#abandoned-requests-and-overload"),
    ] = Field(
        0,
        ge=0,
        description="Each replica gets at most this many requests at a time, including WebSockets and event "
        "streams. Further requests wait in a queue. With 0, there is no limit.",
        examples=["max-concurrency = 16"],
    )

    queue_timeout: Annotated[
        SecondsOrZero,
        Guide("reference/health.md#abandoned-requests-and-overload"),
    ] = Field(
        2.0,
        description="A request waits in the queue for up to this many seconds. If no replica has become "
        "available by then, it gets 503. It may wait longer while the service wakes up, is paused, or has "
        "only replicas that are too busy for heartbeats.",
        examples=["max-concurrency = 16\nqueue-timeout = 10"],
    )

    queue_size: int = Field(
        1024,
        ge=0,
        description="At most this many requests wait for a replica. Further requests get 503.",
        examples=["max-concurrency = 16\nqueue-size = 200"],
    )

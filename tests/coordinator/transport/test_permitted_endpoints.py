"""The endpoints that participants may register, and the targets that gRPC receives for them."""

import pytest
from trypact._shared.protocol.channels import Target
from trypact._shared.protocol.connection_faults import Fault
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.ports import Endpoint
from trypact_coordinator.settings import load_settings
from trypact_coordinator.transport.permitted_endpoints import (
    DEFAULT_ENDPOINTS,
    PermittedEndpoints,
    parse_endpoint,
    unmapped,
)
from trypact_coordinator.transport.resolver import NoTarget, Resolver


async def target_of(endpoint: str, permitted: str = DEFAULT_ENDPOINTS) -> Target | Fault:
    try:
        resolver = Resolver(PermittedEndpoints(permitted), insecure=True)
        return await resolver.target_of(Endpoint(endpoint))
    except NoTarget as error:
        return error.fault


def test_grammar_rejects_other_schemes_resolvers_and_spellings() -> None:
    schemes = "unix-abstract:a unix-abstract:80 vsock:3:80 fd:3 xds:///a:80 google-c2p:///a:80"
    resolvers = "dns://8.8.8.8/a:80 dns:a:80 ipv4:10.0.0.1:80 ipv4:10.0.0.1:80,10.0.0.2:80"
    numbers = "2852039166:80 0xa9fea9fe:80 169.254.43518:80 0251.0376.0251.0376:80 10.0.0.1.:80"
    paths = "unix:/run/../x unix:/run/%2e%2e/x unix://host/x UNIX:/x unix:"
    others = "[fe80::1%eth0]:80 [a]:80 a a:0 a:65536 a:80/b a:80?b u@a:80 tls:tls:a:80 \u212a:80"

    for endpoint in f"{schemes} {resolvers} {numbers} {paths} {others}".split():
        assert parse_endpoint(endpoint) is None, endpoint


@pytest.mark.parametrize(
    ("endpoint", "permitted", "uri"),
    [
        ("10.0.0.1:80", DEFAULT_ENDPOINTS, "ipv4:10.0.0.1:80"),
        ("tls:dns:///[::1]:80", DEFAULT_ENDPOINTS, "ipv6:[::1]:80"),
        ("unix:/run/a", DEFAULT_ENDPOINTS, ""),
        ("tls:unix:80", DEFAULT_ENDPOINTS, ""),
        ("169.254.169.254:80", DEFAULT_ENDPOINTS, ""),
        ("[::ffff:169.254.169.254]:80", DEFAULT_ENDPOINTS, ""),
        ("[::FFFF:a9fe:a9fe]:80", DEFAULT_ENDPOINTS, ""),
        ("[fe80::1]:80", DEFAULT_ENDPOINTS, ""),
        ("[fd00:ec2::254]:80", DEFAULT_ENDPOINTS, ""),
        ("169.254.1.1:80", "169.254.1.0/24", "ipv4:169.254.1.1:80"),
        ("[::ffff:127.0.0.1]:80", "10.0.0.0/8,::/0", ""),
        ("localhost:80", "127.0.0.1", "ipv4:127.0.0.1:80"),
        ("localhost:80", "10.0.0.0/8", ""),
        ("localhost:80", "*.shop.svc", ""),
        ("127.0.0.1:80", "*", ""),
        ("unix:///run/shop/a", "unix:/run/shop/*", "unix:/run/shop/a"),
        ("unix:/run/a", "unix:/run/shop/*", ""),
    ],
)
async def test_target_has_only_permitted_addresses(endpoint: str, permitted: str, uri: str) -> None:
    target = await target_of(endpoint, permitted)

    assert getattr(target, "uri", target) == (uri or Fault.ENDPOINT_NOT_PERMITTED)


async def test_target_of_a_listed_name_keeps_the_name_for_tls() -> None:
    target = await target_of("tls:LocalHost:80", "local*")

    assert isinstance(target, Target)
    assert ("127.0.0.1" in target.uri, target.authority) == (True, "localhost:80")


def test_listed_name_does_not_permit_a_link_local_address() -> None:
    assert not PermittedEndpoints("*,0.0.0.0/0").permits(unmapped("169.254.169.254"), "a.svc")


@pytest.mark.parametrize("entry", ["10.0.0.1/8", "10.*", "a:80", ","])
def test_setting_rejects_an_invalid_entry(entry: str) -> None:
    with pytest.raises(BadSetting, match="is not a network"):
        load_settings({"participant_endpoints": entry}, {})

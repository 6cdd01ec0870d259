"""No component shows a part of the password in a URL, even if the URL is malformed."""

import asyncio
import base64
import json
import logging
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from urllib.parse import quote

import click
import pytest
import trypact
from click.testing import CliRunner
from sqlalchemy import MetaData
from structlog.testing import capture_logs
from trypact._shared.security.urls import hide_secrets, url_problem
from trypact._statements.cli import serve
from trypact.fence import postgresql_engine, sqlite_engine
from trypact.inbox._cli import inbox
from trypact.outbox import KafkaPublisher, connect_nats, connect_rabbitmq
from trypact.outbox._cli import outbox
from trypact_coordinator.journal import maintenance
from trypact_coordinator.server.monitoring.webhook import Webhook
from trypact_coordinator.settings import load_settings
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.demo.processes import Children
from trypact_shop.runtime.messaging.brokers import open_broker
from trypact_shop.runtime.persistence.database import open_database
from trypact_shop.runtime.persistence.redis_storage import RedisStorage
from trypact_shop.runtime.process.endpoints import without_secret
from trypact_shop.runtime.web.providers import SentMessage, open_provider

from tests.support.cli import run
from tests.support.servers.webhook import webhook_receiver

# Each password starts and ends with these texts, because a driver may quote either part.
HEAD, TAIL = "hunter", "geheim"
PASSWORDS = [f"{HEAD}{each}{TAIL}" for each in ("", "%40", "%00", "\uff03", *"@/#%?[ ,:&\n")]
# Nothing listens on port 1.
URLS = (
    *(f"SCHEME://ann:{password}@127.0.0.1:1/0" for password in PASSWORDS),
    *(f"SCHEME://127.0.0.1:1/0?password={password}" for password in PASSWORDS),
    f"SCHEME://ann:{HEAD}/0",
    f"SCHEME://ann:{HEAD}@[::1/0",
    f"SCHEME:/ann:{HEAD}@127.0.0.1:1/0",
    f"SCHEMEx://ann:{HEAD}@127.0.0.1:1/0",
    f"ann:{HEAD},{TAIL}@127.0.0.1:1",
    f"host=127.0.0.1 port=1 password = '{HEAD} {TAIL}'",
)
# Uses a URL until the first failure, and returns the output for the user.
Use = Callable[[str], Awaitable[object]]


def in_thread(function: Callable[[str], object]) -> Use:
    return lambda url: asyncio.to_thread(function, url)


def command(*arguments: str) -> Use:
    async def use(url: str) -> object:
        return vars(await run(*(each.replace("URL", url) for each in arguments)))

    return use


def list_messages(box: click.Command) -> Use:
    def use(url: str) -> str:
        return CliRunner().invoke(box, ["list", "--database", url], catch_exceptions=False).output

    return in_thread(use)


def check_participant_file(url: str, in_file: bool = False) -> str:
    Path("a.toml").write_text(f'name = "a"\ndatabase = {json.dumps(url if in_file else "")}')
    runner = CliRunner(env={"TRYPACT_DATABASE": None if in_file else url}, catch_exceptions=False)
    return runner.invoke(serve, ["a.toml", "--check"]).output


def until_first_warning(connect: Use) -> Use:
    """Cancel a function that retries for ever, once it has logged a failure."""

    async def use(url: str) -> None:
        task, handler = asyncio.ensure_future(connect(url)), logging.Handler(logging.WARNING)
        handler.emit = lambda record: task.cancel()  # type: ignore[method-assign,assignment]
        logging.root.addHandler(handler)
        await asyncio.wait([task])
        logging.root.removeHandler(handler)
        if not task.cancelled():
            task.result()

    return use


async def send_alert(url: str) -> None:
    settings = load_settings({"alert_url": url}, {})
    await Webhook(settings.alert_url).send("1", 1, {})


async def shop_broker(url: str) -> None:
    async with open_broker(url):
        pass


async def shop_provider(url: str) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PROVIDER", url)
        async with open_provider("the provider", "PROVIDER") as provider:
            assert provider
            await provider.call(SentMessage("1"), SentMessage)


async def kafka_publisher(url: str) -> None:
    if "@" in url:
        KafkaPublisher({"bootstrap.servers": url})
        pytest.fail("librdkafka would log the address")


def shop_children(url: str) -> object:
    children = Children(Path("shop-data"))
    cluster = ShopCluster(children, lambda name: url, with_events=True)
    cluster.close()
    shown = cluster.environment()
    return [(each.command, each.restart_command(shown)) for each in children.all.values()]


# By a name: the scheme of the component's URLs, and its use.
COMPONENTS: dict[str, tuple[str, Use]] = {
    "journal": ("postgresql", maintenance.verify),
    "journal file": ("sqlite", maintenance.verify),
    "journal copy": ("postgresql", command("journal", "copy", "URL", "URL")),
    "settings": ("postgresql", in_thread(lambda url: load_settings({"journal": url}, {}))),
    "alert-url": ("http", send_alert),
    "public-url": ("http", in_thread(lambda url: load_settings({"public_url": url}, {}))),
    "advertise": ("http", in_thread(lambda url: load_settings({"advertise": url}, {}))),
    "--server": ("dns", command("tx", "list", "--server", "URL")),
    "console --server": ("dns", command("console", "--server", "URL")),
    "console --public-url": ("http", command("console", "--public-url", "URL")),
    "outbox command": ("postgresql", list_messages(outbox)),
    "inbox command": ("mysql", list_messages(inbox)),
    "participant serve": ("mysql", in_thread(check_participant_file)),
    "participant's file": ("postgresql", in_thread(partial(check_participant_file, in_file=True))),
    "client": ("dns", in_thread(lambda url: trypact.SyncClient(url).coordinator)),
    "postgresql_engine": ("postgresql", in_thread(lambda url: postgresql_engine(url).connect())),
    "sqlite_engine": ("postgresql", in_thread(lambda url: bool(sqlite_engine(url)))),
    "connect_rabbitmq": ("amqp", connect_rabbitmq),
    "connect_nats": ("nats", until_first_warning(connect_nats)),
    "KafkaPublisher": ("kafka", kafka_publisher),
    "shop database": ("mysql", in_thread(lambda url: open_database(url, MetaData()))),
    "shop Redis": ("redis", in_thread(lambda url: RedisStorage().open(url).__enter__())),
    "shop events on Redis": ("redis", shop_broker),
    "shop events on RabbitMQ": ("amqp", shop_broker),
    "shop events on RocketMQ": ("rocketmq", shop_broker),
    "shop provider": ("http", shop_provider),
    "shop gateway": ("http", in_thread(lambda url: without_secret("gateway", url))),
    "shop processes": ("postgresql", in_thread(shop_children)),
}


@pytest.mark.long
@pytest.mark.parametrize("component", COMPONENTS)
async def test_component_shows_no_part_of_a_password(
    component: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.DEBUG)
    scheme, use = COMPONENTS[component]
    leaks = {}
    for url in (each.replace("SCHEME", scheme) for each in URLS):
        caplog.clear()
        with capture_logs() as events:
            try:
                result = repr(await use(url))
            except Exception as error:
                result = "".join(traceback.format_exception(error))
        shown = f"{result}\n{events}\n{caplog.text}".lower().splitlines()
        if lines := [line for line in shown if HEAD in line or TAIL in line]:
            leaks[url] = lines
    assert leaks == {}


@pytest.mark.parametrize(
    "url",
    [
        "postgresql:///journal?host=/run/postgresql",
        "postgresql://ann@a:5432,b:5433,[::1]/journal?sslmode=require",
        "postgresql://%2Frun%2Fpostgresql/journal",
        "sqlite:////srv/ann@example/journal.db",
        "unix:/run/a@b.sock",
        "dns:///coordinator:7000",
    ],
)
def test_url_without_secret_is_accepted_and_shown(url: str) -> None:
    assert (url_problem(url), hide_secrets(url)) == ("", url)


@pytest.mark.parametrize(
    "url",
    [
        *(f"postgresql://ann:{quote(each, safe='')}@db/shop" for each in PASSWORDS[4:]),
        "postgresql://db/shop?user=ann@server&password=a%40b&sslmode=require",
        "https://hooks.example/webhook/team@tenant/a?sig=a-b_c",
        "redis://:a+b=c!@db:6379/0",
    ],
)
def test_url_with_unambiguous_secret_is_accepted(url: str) -> None:
    assert url_problem(url) == ""


async def test_webhook_sends_user_and_password_as_basic_authentication() -> None:
    with webhook_receiver() as receiver:
        await send_alert(receiver.url.replace("://", "://ops:p%40ss%2F%C3%A9@"))
        (sent,) = receiver.take_all()

    assert (
        sent.headers["authorization"] == f"Basic {base64.b64encode('ops:p@ss/é'.encode()).decode()}"
    )


@pytest.mark.parametrize("path", [HEAD, f"{HEAD} {TAIL}", f"{HEAD}\x01", f"{HEAD}é"])
async def test_webhook_error_omits_the_path(path: str) -> None:
    with pytest.raises(Exception, match=r"refused|percent-encode") as caught:
        await send_alert(f"http://127.0.0.1:1/services/{path}")
    assert HEAD not in str(caught.value)

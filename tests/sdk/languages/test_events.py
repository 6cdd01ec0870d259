"""Each subscriber applies each published event once, and in the commit order of its key."""

import asyncio
import random
import re
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.sdk.languages.events import PUBLISHER, REJECTED, SUBSCRIBERS, Change, Events
from tests.support.language_services import TOOL_SECONDS_MAX
from tests.support.pages import sections
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.long, pytest.mark.timeout(TOOL_SECONDS_MAX)]
PAGE = "docs/how-to/reliable-events.md"
PROGRAM = "tests/sdk/languages/events_service.py"
LANGUAGES = [
    "Python",
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=pytest.mark.maven),
    pytest.param("TypeScript", marks=pytest.mark.node),
]
WRITERS = 8
ORDERS = [f"order{number}" for number in range(8)]
LIFE = ["paid", "shipped", "delivered"]
# The fields that make an event invalid, and a word of each error.
INVALID_EVENTS = [
    ({"topic": "Order.Status"}, "topic"),
    ({"topic": ""}, "topic"),
    ({"topic": "order.status\n"}, "topic"),
    ({"topic": "t" * 129}, "topic"),
    ({"key": ""}, "key"),
    ({"key": "k "}, "key"),
    ({"key": "k\N{NO-BREAK SPACE}"}, "key"),
    ({"key": "k\n"}, "key"),
    ({"key": "é" * 65}, "key"),
    ({"payload": "x" * 256 * 1024}, "payload"),
]
_statuses = count()


@pytest.fixture(params=["postgres", "mysql"])
def database_url(request: pytest.FixtureRequest, processes: None) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))


# ---------------------------------------------------------------- `publish` in each language


async def publish(events: Events, language: str, change: Change, **fields: object) -> str:
    event = {"topic": "order.status", "key": change.order, "payload": change._asdict()}
    return await events.post(language, "/publish", event | {"autocommit": False} | fields)


async def change_with_a_rollback(events: Events, language: str) -> None:
    events.add_orders("returned")
    assert await events.change(language, Change("returned", "paid")) == "changed"
    assert "injected fault" in await events.change(language, Change("returned", REJECTED))
    assert await events.change(language, Change("returned", "shipped")) == "changed"


async def publish_invalid_events(events: Events, language: str) -> None:
    change = Change("invalid", "paid")
    for fields, word in INVALID_EVENTS:
        assert word in await publish(events, language, change, **fields), str(fields)[:80]
    rejection = await publish(events, language, change, autocommit=True)
    assert re.search("transaction|auto-commit", rejection)


async def fail_one_event(events: Events, language: str) -> None:
    """Only the later events of the same key wait for a failing event."""
    subscriber = SUBSCRIBERS[language]
    events.add_orders("failing", "healthy")
    events.sql(f"INSERT INTO faults VALUES ('{subscriber}', 'failing', 'shipped')")
    for order in "failing", "healthy":
        for status in LIFE:
            assert await events.change(language, Change(order, status)) == "changed"
    await until(lambda: events.history(subscriber).get("healthy") == LIFE, period_s=0.1)
    await until(lambda: "injected fault" in events.processes[language].output)
    assert events.history(subscriber)["failing"] == ["paid"]
    events.sql("DELETE FROM faults")


async def replay_a_confirm(events: Events, language: str) -> None:
    """A restore loses the Confirm's rows and its event, which the subscriber has applied."""
    participant, change = SUBSCRIBERS[language], Change("restored", "paid")
    events.add_orders(change.order)
    await events.execute("restored", {"action": f"{participant}.pay", "payload": change._asdict()})
    await events.until_drained()
    events.sql("DELETE FROM trypact_outbox")
    events.sql("DELETE FROM trypact_fence WHERE xid = 'restored'")
    events.sql(f"DELETE FROM history WHERE subscriber = '{PUBLISHER}' AND order_id = 'restored'")

    action = ("--participant", participant, "--action", f"{participant}.pay")
    await events.cli("reconcile", "--apply", *action, "--reason", "restore")

    await until(lambda: change.order in events.history(PUBLISHER), period_s=0.1)


async def publish_unusual_events(events: Events, language: str) -> None:
    """Keys at their limit and with quotes arrive, also behind an event without a subscriber."""
    changes = [Change("é" * 64, "größe 😀"), Change('it\'s \\ "a"/$1?%s', "'\\\"?$1%s")]
    for change in changes:
        assert await publish(events, language, change, topic="order.misspelt") == "published"
        assert await publish(events, language, change) == "published"
    await events.until_drained()

    applied = events.history(SUBSCRIBERS[language])
    assert [applied.get(order) for order, _ in changes] == [[status] for _, status in changes]
    skipped = "SELECT topic FROM trypact_outbox WHERE state = 'SKIPPED'"
    assert list(events.sql(skipped)) == [("order.misspelt",)] * len(changes)


async def forward_to_a_broker(events: Events, language: str) -> None:
    """An event is repeated with the same id, and its successor waits for the acknowledgement."""
    broker, shipped, delivered = events.broker, *(Change("sent", each) for each in LIFE[1:])
    broker.unacknowledged.add(shipped)
    for change in shipped, delivered:
        assert await publish(events, language, change, topic="order.exported") == "published"
    await until(lambda: len(broker.messages) > 2)
    broker.unacknowledged.clear()
    await events.until_drained()

    *repeated, (last_id, last) = broker.messages
    [(first_id, first)] = set(repeated)
    assert (first, last) == (shipped, delivered)
    assert first_id != last_id


async def consume_from_a_broker(events: Events, language: str) -> None:
    async def consume(message_id: str, status: str = "paid") -> str:
        change = Change("consumed", status)._asdict()
        return await events.post(language, f"/consume?id={quote(message_id)}", change)

    async def redeliver(message_id: str, status: str = "paid") -> str:
        async with asyncio.timeout(SECONDS_MAX):
            while (verdict := await consume(message_id, status)) == "requeue":
                pass
        return verdict

    async def is_idle() -> bool:
        return not (await events.cli("tx", "list", "--open", "-o", "ids")).split()

    message_id = "topic/3?17#%=@"
    assert await asyncio.gather(*map(redeliver, [message_id] * 3)) == ["acknowledge"] * 3
    assert await redeliver(message_id, "lost") == "dead_letter"
    for invalid in "with space", "größe", "x" * 128:
        assert await redeliver(invalid) == "dead_letter"
    await until(is_idle, period_s=0.1)
    assert events.history(SUBSCRIBERS[language])["consumed"] == ["paid"]

    events.processes["coordinator 1"].kill()
    assert await consume("unknown") == "requeue"


async def change_without_a_coordinator(events: Events, language: str) -> None:
    events.processes["coordinator 1"].kill()
    assert await events.change(language, Change("returned", "returned")) == "changed"
    assert events.count_open_messages() == 1


@pytest.mark.one_case
@pytest.mark.parametrize("language", LANGUAGES)
async def test_publish_delivers_exactly_the_committed_events(
    language: str, database_url: str, tmp_path: Path
) -> None:
    """The scenarios share one test, because the processes take longer to start than they run."""
    async with Events([language], database_url, f"sqlite:///{tmp_path}/journal.db") as events:
        await events.open()
        await publish_invalid_events(events, language)
        assert not events.sql("SELECT id FROM trypact_outbox")

        await change_with_a_rollback(events, language)
        await fail_one_event(events, language)
        await replay_a_confirm(events, language)
        await events.until_drained()
        assert events.audit() == []

        await publish_unusual_events(events, language)
        await forward_to_a_broker(events, language)
        await consume_from_a_broker(events, language)
        await change_without_a_coordinator(events, language)


# ---------------------------------------------------------------- all languages under kills


async def place_orders(events: Events) -> None:
    """On MySQL, writers can deadlock behind a new key whose first writer rolls back."""
    events.add_orders(*ORDERS)
    for order in ORDERS:
        assert await events.change("Python", Change(order, "placed")) == "changed"


async def change_orders(events: Events, changes: int, chance: random.Random) -> None:
    """Let concurrent writers in all languages change a few orders. A fifth is rolled back."""

    def new_request() -> tuple[str, Change]:
        status = f"{REJECTED if chance.random() < 0.2 else 'status'} {next(_statuses)}"
        return chance.choice(events.languages), Change(chance.choice(ORDERS), status)

    async def write() -> None:
        for language, change in requests:
            answer = await events.change(language, change)
            expected = "injected fault" if change.status.startswith(REJECTED) else "changed"
            # A killed service gives no answer. A deadlock would be an answer.
            assert not answer or expected in answer, answer

    requests = iter([new_request() for _ in range(changes)])
    await asyncio.gather(*(write() for _ in range(WRITERS)))


async def outlive_a_subscriber(events: Events, dead: str, chance: random.Random) -> None:
    """The other subscribers get all events while one is dead."""
    events.processes[dead].kill()
    await change_orders(events, 32, chance)
    others = [language for language in events.languages if language != dead]
    await until(lambda: not events.audit(*others), period_s=0.1, seconds_max=2 * SECONDS_MAX)
    assert events.audit(dead)
    await events.start(dead)


async def kill_in_turn(
    events: Events, victims: Sequence[str], changes: int, chance: random.Random
) -> None:
    """Kill and restart each process while changes are committed and events are on their way."""
    for victim in victims:
        enough = events.count_rows(PUBLISHER) + changes // 4
        writers = asyncio.create_task(change_orders(events, changes, chance))
        await until(lambda least=enough: events.count_rows(PUBLISHER) >= least)  # type: ignore[misc]
        events.processes[victim].kill()
        print(f"killed {victim} with {events.count_open_messages()} open messages")
        await asyncio.gather(writers, events.start(victim))


@pytest.mark.soak
@pytest.mark.go
@pytest.mark.maven
@pytest.mark.node
async def test_events_of_all_languages_arrive_once_and_in_order_after_kills(
    database_url: str, tmp_path: Path
) -> None:
    chance = random.Random(1)
    async with Events([*SUBSCRIBERS], database_url, f"sqlite:///{tmp_path}/journal.db") as events:
        await events.open()
        await place_orders(events)

        await outlive_a_subscriber(events, "Go", chance)
        await kill_in_turn(events, ["TypeScript", "coordinator 1"], 32, chance)

        await events.until_drained()
        assert events.audit() == []


@pytest.mark.soak
@pytest.mark.go
@pytest.mark.maven
@pytest.mark.node
async def test_events_of_all_languages_arrive_once_and_in_order_after_ten_kills(
    database_url: str, postgres_server: PostgresServer
) -> None:
    chance = random.Random(2)
    victims = [
        *("relay 1", "Python", "coordinator 1", "Go", "relay 2"),
        *("Java", "coordinator 2", "TypeScript", "relay 1", "coordinator 1"),
    ]
    journal_url = postgres_server.create_database()
    async with Events([*SUBSCRIBERS], database_url, journal_url, replicas=2) as events:
        await events.open()
        await place_orders(events)

        for language in events.languages:
            await outlive_a_subscriber(events, language, chance)
        await kill_in_turn(events, victims, 80, chance)

        await events.until_drained()
        assert events.audit() == []
        print(f"each subscriber has applied {events.count_rows(PUBLISHER)} events")


@pytest.mark.soak
@pytest.mark.processes
async def test_event_audit_finds_planted_faults(postgres_url: str, tmp_path: Path) -> None:
    """A trigger on the outbox loses an event, repeats one, and takes the key from others."""
    planted = """
        IF NEW.id LIKE 'event %' AND NEW.message_key = 'lost' THEN
          NEW.state := 'DELIVERED';
          NEW.due_at := NULL;
        END IF;
        IF NEW.id LIKE 'event %' AND NEW.message_key = 'repeated' AND pg_trigger_depth() = 1 THEN
          PERFORM trypact_publish(NEW.topic, NEW.message_key, convert_from(NEW.payload, 'UTF8'));
        END IF;
        IF NEW.message_key = 'tracking/overtaken' THEN NEW.message_key := NEW.id; END IF
    """
    changes = [("lost", "paid"), ("repeated", "paid"), *(("overtaken", each) for each in LIFE)]
    async with Events(["Python"], postgres_url, f"sqlite:///{tmp_path}/journal.db") as events:
        await events.open()
        events.add_trigger("plant", "BEFORE INSERT ON trypact_outbox", planted)
        events.add_orders("lost", "repeated", "overtaken")
        events.sql("INSERT INTO faults VALUES ('tracking', 'overtaken', 'paid')")
        for change in changes:
            assert await events.change("Python", Change(*change)) == "changed"
        await until(lambda: "overtaken" in events.history("tracking"), period_s=0.1)
        events.sql("DELETE FROM faults")
        await events.until_drained()

        assert events.audit() == [
            "Python lacks ['paid'] of lost",
            "Python has reordered the events of overtaken",
            "Python has too many ['paid'] of repeated",
        ]


@pytest.mark.reads_repository
def test_event_guide_quotes_the_python_code_that_runs() -> None:
    code = " ".join((ROOT / PROGRAM).read_text().split())
    blocks = [block for section in sections(PAGE).values() for block in section]
    quoted = [block.text for block in blocks if block.language == "python"]
    parts = [part for text in quoted for part in text.split("\n\n")]

    assert quoted
    assert [part for part in parts if " ".join(part.split()) not in code] == []

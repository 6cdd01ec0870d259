"""A handler loses no update that its ORM writes without an update event, as in a collection."""

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa
from django.db import IntegrityError, connections
from django.db.models import Manager
from django.test import override_settings
from sqlalchemy.orm import joinedload, selectinload
from trypact._call import Ok
from trypact._database.row_reader import Lock, RowReader

from tests.sdk.fence import teams
from tests.sdk.fence.orms import ALL, Bank, DjangoOrm, Orm, SqlAlchemyOrm
from tests.sdk.fence.stock import open_store
from tests.sdk.fence.teams import (
    Club,
    DjangoPlayer,
    DjangoTeam,
    Player,
    Team,
    get_player,
    get_team,
)
from tests.support.calls import answer_one
from tests.support.waiting import SECONDS_MAX

pytestmark = [
    pytest.mark.one_case,
    pytest.mark.long,
    pytest.mark.parametrize(("orm_name", "name"), ALL),
]

JOIN = "INSERT INTO roster (team_id, player_id) VALUES (1, 2)"
LEAVE = "DELETE FROM roster"
LINE_UP = "UPDATE player SET team_id = 1, place = 1 WHERE id = 2"
POACH = "UPDATE player SET team_id = 2, scout_id = 2, content_type_id = 1, object_id = 2"


@pytest.fixture
def bank(
    orm_name: str, name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> Iterator[Bank]:
    store = open_store(name, request, tmp_path)
    bank = Bank(store)
    teams.create_tables(bank)
    teams.reset(bank)
    # Django's methods for an order ask the router, and not the owner, for their database.
    router = SimpleNamespace(db_for_read=lambda *_, **__: store.alias)
    router.db_for_write = router.db_for_read
    with teams.installed, override_settings(DATABASE_ROUTERS=[router]):
        yield bank
    store.close()


class Case(NamedTuple):
    """A handler in two steps, and the statement of another transaction between them."""

    other: str
    read: Callable[[Any], Any]
    write: Callable[[Any, Any], object]
    # The number of runs without that statement.
    runs: int = 1


def members_of(team: Any, name: str = "players") -> list[Any]:
    members = getattr(team, name)
    return list(members.all() if isinstance(members, Manager) else members)


def collection(
    other: str,
    name: str,
    change: Callable[[Any, list[Any], Any], object],
    load: Callable[[Any], Any] = get_team,
    runs: int = 1,
) -> Case:
    """Return a case that changes a collection, given its members and a player for their number."""

    def read(orm: Orm) -> tuple[Any, list[Any]]:
        return (owner := load(orm)), members_of(owner, name)

    def write(orm: Orm, loaded: tuple[Any, list[Any]]) -> None:
        owner, members = loaded
        change(getattr(owner, name), members, get_player(orm, 10 + len(members)))

    return Case(other, read, write, runs)


def free_player(column: str, take: Callable[[Any, Any], object]) -> Case:
    """Return a case that takes a player unless another team has done so."""
    return Case(
        POACH,
        lambda orm: get_player(orm, 2),
        lambda orm, player: getattr(player, column) or take(orm, player),
    )


def eagerly(option: Callable[..., Any]) -> Callable[[SqlAlchemyOrm], Any]:
    return lambda orm: orm.session.get(Team, 1, options=[option(Team.players)])


def append(members: Any, seen: list[Any], player: Any) -> None:
    members.append(player)


def scout(orm: SqlAlchemyOrm, player: Player) -> None:
    team = get_team(orm)
    team.scouted.append(player)


def scout_without_a_load(orm: SqlAlchemyOrm, player: Player) -> None:
    club = orm.get(1, Club)
    club.newcomers.add(player)


def replace_row(orm: SqlAlchemyOrm, team: Team) -> None:
    replacement = Team(id=8, captain_id=(team.captain_id or 0) + 1)
    orm.session.delete(team)
    orm.session.add(replacement)


SQLALCHEMY_CASES = {
    "secondary table": collection(JOIN, "players", append),
    "same first member": collection(
        "INSERT INTO roster (team_id, player_id) VALUES (2, 10)",
        "players",
        append,
        partial(get_team, key=2),
    ),
    "joined load": collection(JOIN, "players", append, eagerly(joinedload)),
    "selectin load": collection(JOIN, "players", append, eagerly(selectinload)),
    "removal": collection(LEAVE, "players", lambda members, seen, _: seen and members.pop()),
    "clear": collection(JOIN, "players", lambda members, *_: members.clear()),
    "ordering list": collection(LINE_UP, "lineup", append),
    "replaced collection": Case(
        JOIN,
        lambda orm: (team := get_team(orm), team.players),
        lambda orm, loaded: setattr(loaded[0], "players", [get_player(orm, 3)]),
    ),
    "scalar in a secondary table": Case(
        "INSERT INTO roster (team_id, player_id) VALUES (2, 2)",
        lambda orm: (club := orm.get(2, Club), club.star),
        lambda orm, loaded: loaded[1] or setattr(loaded[0], "star", get_player(orm, 3)),
    ),
    "association proxy": Case(
        "INSERT INTO size (team_id, name, shirts) VALUES (1, 'M', 10)",
        lambda orm: (team := get_team(orm), team.shirts.get("M", 0)),
        lambda orm, loaded: loaded[0].shirts.update(M=loaded[1] + 1),
    ),
    "mutable type": Case(
        "UPDATE team SET scores = '[10]'", get_team, lambda orm, team: team.scores.append(1)
    ),
    "post_update of a reference": Case(
        "UPDATE team SET captain_id = 2",
        get_team,
        lambda orm, team: team.captain_id or setattr(team, "captain", get_player(orm, 3)),
    ),
    "post_update of a collection": free_player("scout_id", scout),
    "post_update of a write-only collection": free_player("scout_id", scout_without_a_load),
    "post_update of a new owner": free_player(
        "scout_id",
        lambda orm, player: (
            orm.sql("DELETE FROM team WHERE id = 7"),
            orm.session.add(Team(id=7, scouted=[player])),
        ),
    ),
    "row switch": Case("UPDATE team SET captain_id = 10", partial(get_team, key=8), replace_row),
}


def add(manager: Any, seen: list[Any], player: Any) -> None:
    manager.add(player)


def extend(manager: Any, seen: list[Any], player: Any) -> None:
    manager.set([*seen, player])


def refill(manager: Any, seen: list[Any], player: Any) -> None:
    manager.clear()
    manager.add(*seen, player)


def prefetched(orm: DjangoOrm) -> Any:
    return DjangoTeam.objects.using(orm.alias).prefetch_related("players").get(id=1)


FOLLOW = "UPDATE player SET content_type_id = 1, object_id = 1 WHERE id = 2"
DJANGO_CASES = {
    **{
        f"{change.__name__} of {name}": collection(other, name, change)
        for name, other in (("players", JOIN), ("lineup", LINE_UP), ("fans", FOLLOW))
        for change in (add, extend)
    },
    "clear of players": collection(JOIN, "players", refill),
    # `clear` changes the rows of the loaded members, as the handler's own SQL would.
    "clear of lineup": collection(LINE_UP, "lineup", refill, runs=2),
    "clear of fans": collection(FOLLOW, "fans", lambda manager, *_: manager.clear()),
    "remove": collection(
        LEAVE, "players", lambda manager, seen, new: (manager.remove(*seen), manager.add(new))
    ),
    "set with clear": collection(
        JOIN, "players", lambda manager, seen, new: manager.set(objs=[*seen, new], clear=True)
    ),
    "create": collection(
        JOIN, "players", lambda manager, seen, _: manager.create(id=50 + len(seen))
    ),
    "named manager": collection(
        JOIN, "players", lambda manager, *others: extend(manager(manager="objects"), *others)
    ),
    "reverse many-to-many": collection(
        "INSERT INTO roster (team_id, player_id) VALUES (2, 1)",
        "teams",
        lambda manager, seen, _: manager.set([*seen, 3]),
        partial(get_player, key=1),
    ),
    "prefetch": collection(JOIN, "players", extend, prefetched, runs=2),
    "list of keys": Case(
        JOIN,
        lambda orm: (team := get_team(orm), list(team.players.values_list("id", flat=True))),
        lambda orm, loaded: loaded[0].players.set([*loaded[1], 3]),
        runs=2,
    ),
    "order": Case(
        "UPDATE size SET _order = 2 - _order",
        lambda orm: (team := get_team(orm, 3), list(team.get_djangosize_order())),
        lambda orm, loaded: loaded[0].set_djangosize_order([*loaded[1][1:], loaded[1][0]]),
    ),
    "member of a reverse foreign key": free_player(
        "team_id", lambda orm, player: get_team(orm).lineup.add(player)
    ),
    "member of a set": free_player(
        "team_id", lambda orm, player: get_team(orm).lineup.set([player])
    ),
    "member of a generic relation": free_player(
        "object_id", lambda orm, player: get_team(orm).fans.add(player)
    ),
    "removed member": Case(
        POACH,
        lambda orm: get_player(orm, 1),
        lambda orm, player: player.team_id != 1 or get_team(orm).lineup.remove(player),
    ),
}


def test_write_has_the_result_of_a_serial_order(bank: Bank, orm_name: str) -> None:
    def handler(case: Case, other: str, orm: Orm) -> None:
        loaded = case.read(orm)
        bank.interfere(other)
        case.write(orm, loaded)

    def run(case: Case, before: str = "SELECT 1", during: str = "SELECT 1") -> tuple[object, ...]:
        teams.reset(bank)
        bank.commit(before)
        return bank.run(partial(handler, case, during)), bank.runs, teams.dump(bank)

    for name, case in (DJANGO_CASES if orm_name == "Django" else SQLALCHEMY_CASES).items():
        *serial, rows = run(case, before=case.other)

        assert serial == [Ok(), case.runs], name
        answer, runs, concurrent_rows = run(case, during=case.other)
        assert (answer, concurrent_rows) == (Ok(), rows), name
        assert 2 <= runs <= case.runs + 1, name
        assert run(case)[:2] == (Ok(), case.runs), name


def enrol(orm: Orm, team: Any, members: list[Any]) -> None:
    player = get_player(orm, 2 + len(members))
    if isinstance(orm, DjangoOrm):
        team.players.set([*members, player])
    else:
        team.players.append(player)


def enrol_next(orm: Orm, key: int = 1, *, lock: bool = False) -> None:
    team = get_team(orm, key, lock=lock)
    enrol(orm, team, members_of(team))


def run_concurrently(bank: Bank, work: Callable[[Any, Orm], object], count: int) -> list[object]:
    participant = bank.participant(bank.handler(work))
    calls = [bank.new_call() for _ in range(count)]
    with ThreadPoolExecutor(8) as threads:
        return list(threads.map(partial(answer_one, participant), calls, timeout=SECONDS_MAX))


@pytest.mark.soak
def test_hot_collection_loses_no_member(bank: Bank) -> None:
    def with_a_join(call: Any, orm: SqlAlchemyOrm) -> None:
        query = sa.select(Team).where(Team.id == 1).options(joinedload(Team.players))
        team = orm.session.scalars(query.with_for_update(of=Team)).unique().one()
        enrol(orm, team, team.players)

    handlers = [lambda _, orm: enrol_next(orm), lambda _, orm: enrol_next(orm, lock=True)]
    if not hasattr(bank.store, "alias"):
        handlers.append(with_a_join)
    for handler in handlers:
        teams.reset(bank)

        assert run_concurrently(bank, handler, 12) == [Ok()] * 12
        assert bank.value("SELECT COUNT(DISTINCT player_id) FROM roster") == 13


@pytest.mark.soak
def test_first_members_of_neighbouring_collections_cause_no_deadlock(bank: Bank) -> None:
    answers = run_concurrently(bank, lambda call, orm: enrol_next(orm, 2 + int(call.xid[1:])), 7)

    assert (answers, bank.value("SELECT COUNT(*) FROM roster")) == ([Ok()] * 7, 8)


@pytest.mark.parametrize("key", [1, 2], ids=["with members", "empty"])
def test_lock_after_an_earlier_read_loses_no_member(bank: Bank, key: int) -> None:
    """On MySQL, the earlier read begins the snapshot from which the collection is loaded."""

    def handler(orm: Orm) -> None:
        orm.get()
        bank.interfere(f"INSERT INTO roster (team_id, player_id) VALUES ({key}, 20)")
        enrol_next(orm, key, lock=True)

    assert bank.run(handler) == Ok()
    query = f"SELECT SUM(player_id) FROM roster WHERE team_id = {key}"
    assert bank.value(query) == {1: 1 + 20 + 4, 2: 20 + 3}[key]


def test_own_change_of_a_collection_never_repeats_a_handler_that_holds_the_lock(bank: Bank) -> None:
    def handler(keys: Callable[[], int], orm: Orm, *, lock: bool = False) -> None:
        team = get_team(orm, key := keys(), lock=lock)
        members = members_of(team)
        orm.sql(f"INSERT INTO roster (team_id, player_id) VALUES ({key}, 20)")
        enrol(orm, team, members)

    assert (bank.run(partial(handler, lambda: 1, lock=True)), bank.runs) == (Ok(), 1)
    assert (bank.run(partial(handler, lambda: 2)), bank.runs) == (Ok(), 2)
    assert (bank.run(partial(handler, lambda: 2 + bank.runs)), bank.runs) == (Ok(), 3)


def test_collection_that_the_handler_has_not_read_causes_no_second_run(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        team = get_team(orm)
        bank.interfere(JOIN)
        if isinstance(orm, DjangoOrm):
            team.players.create(id=50)
        else:
            orm.session.add(Player(id=50, teams=[team]))

    assert (bank.run(handler), bank.runs) == (Ok(), 1)
    assert bank.value("SELECT SUM(player_id) FROM roster") == 53


def use_snapshots(bank: Bank) -> None:
    """Give Django on MySQL the isolation level that SQLAlchemy has by default."""
    if hasattr(bank.store, "alias") and connections[bank.store.alias].vendor == "mysql":
        connections.settings[bank.store.alias]["OPTIONS"]["isolation_level"] = "repeatable read"


def test_handler_with_its_own_locks_runs_at_most_twice_on_a_busy_collection(bank: Bank) -> None:
    """On MySQL, the first read begins the snapshot, which each wait for a lock makes old."""
    runs: Counter[str] = Counter()
    use_snapshots(bank)

    def handler(call: Any, orm: Orm) -> None:
        runs[call.xid] += 1
        orm.get()
        orm.get(2, lock=True)
        enrol_next(orm, lock=True)

    assert run_concurrently(bank, handler, 12) == [Ok()] * 12
    assert bank.value("SELECT COUNT(DISTINCT player_id) FROM roster") == 13
    assert max(runs.values()) <= 2


def lock_player(orm: Orm, key: int, **options: bool) -> Any:
    if isinstance(orm, SqlAlchemyOrm):
        return orm.session.get(Player, key, with_for_update=options or True)
    players = DjangoPlayer.objects.using(orm.alias)
    if options.get("read"):
        mode = "LOCK IN SHARE MODE" if connections[orm.alias].vendor == "mysql" else "FOR SHARE"
        return list(players.raw(f"SELECT * FROM player WHERE id = {key} {mode}"))
    return players.select_for_update(**options).get(pk=key)


def test_rerun_waits_only_for_the_locks_of_the_first_run_and_in_their_order(
    bank: Bank, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_snapshots(bank)
    is_postgresql = bank.store.observer.dialect.name == "postgresql"
    awaited: list[str] = []
    read = RowReader.read

    def note_locks(reader: RowReader, rows: Any, names: tuple[str, ...], lock: Lock) -> object:
        if bank.runs == 2 and lock is Lock.WAIT:
            for source, key in rows:
                awaited.append(f"{source.tables[0]} {key[0] if isinstance(key, tuple) else key}")
        return read(reader, rows, names, lock)

    def handler(orm: Orm) -> None:
        account = orm.get()
        bank.interfere(JOIN)
        account.cents -= 1
        orm.save(account)
        orm.get(orm.create(2 + bank.runs).id, lock=True)
        for key, option in enumerate(("skip_locked", "nowait", "read"), 20):
            lock_player(orm, key, **{option: True})
        team = get_team(orm, lock=True)
        lock_player(orm, 23)
        enrol(orm, team, members_of(team))

    monkeypatch.setattr(RowReader, "read", note_locks)
    # PostgreSQL has no old snapshot, and so no second run.
    expected = [] if is_postgresql else ["account 1", "team 1", "player 23"]

    assert (bank.run(handler), list(dict.fromkeys(awaited))) == (Ok(), expected)


@pytest.mark.soak
def test_collections_with_a_common_member_and_a_common_gap_cause_no_deadlock(bank: Bank) -> None:
    bank.commit("INSERT INTO roster (team_id, player_id) VALUES (2, 20), (1, 9), (2, 9)")

    def handler(call: Any, orm: Orm) -> None:
        key = 1 + int(call.xid[1:]) % 2
        team = get_team(orm, key, lock=True)
        members = members_of(team)
        player = get_player(orm, 20 + len(members) if key == 1 else 10 - len(members))
        if isinstance(orm, DjangoOrm):
            team.players.add(player)
        else:
            team.players.append(player)
            orm.session.flush()
        orm.sql("UPDATE player SET place = 1 WHERE id = 9")

    assert (run_concurrently(bank, handler, 12), bank.runs) == ([Ok()] * 12, 12)


def test_owner_can_be_deleted_after_a_change_of_its_collection(bank: Bank) -> None:
    def handler(orm: Orm) -> None:
        team = get_team(orm, 2, lock=True)
        enrol(orm, team, members_of(team))
        orm.save(team)
        orm.delete(team)

    assert (bank.run(handler), bank.runs) == (Ok(), 1)


def test_deletion_of_an_owner_misses_no_new_member(bank: Bank) -> None:
    paid = []

    def handler(orm: Orm) -> None:
        team = get_team(orm, 2)
        paid.append(len(members_of(team)))
        bank.interfere("INSERT INTO roster (team_id, player_id) VALUES (2, 3)")
        orm.delete(team)

    bank.commit("INSERT INTO roster (team_id, player_id) VALUES (2, 2)")

    assert (bank.run(handler), paid) == (Ok(), [1, 2])


def test_own_error_ends_the_reruns_of_a_handler_that_uses_another_owner_each_time(
    bank: Bank,
) -> None:
    def handler(orm: Orm) -> None:
        team = get_team(orm, 1 + bank.runs, lock=True)
        enrol(orm, team, members_of(team))
        orm.save(team)
        orm.create(1)

    with pytest.raises((IntegrityError, sa.exc.IntegrityError)):
        bank.run(handler)
    assert bank.runs <= 3

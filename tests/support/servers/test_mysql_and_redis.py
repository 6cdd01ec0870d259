"""Tests of the temporary MySQL, MariaDB and Redis servers."""

import pymysql
import pytest
import redis

from tests.support.servers.mysql import MariaDbServer, MySqlServer
from tests.support.servers.redis import RedisServer

pytestmark = pytest.mark.long


def test_mariadb_databases_are_empty_and_separate(mariadb_server: MariaDbServer) -> None:
    urls = [mariadb_server.create_database() for _ in range(2)]
    names = [url.rpartition("/")[2] for url in urls]
    mariadb_server.execute(f"CREATE TABLE {names[0]}.t (n int)")

    with pymysql.connect(
        host="127.0.0.1", port=mariadb_server.port, user="root", database=names[1]
    ) as connection:
        assert connection.cursor().execute("SHOW TABLES") == 0
    for url in urls:
        mariadb_server.drop_database(url)


def test_mysql_server_has_defaults_of_production(mysql_server: MySqlServer) -> None:
    facts = "plugin, authentication_string > '', @@log_bin, @@collation_server, @@sql_mode"
    root = "user = 'root' AND host = '%'"
    ((*found, sql_mode),) = mysql_server.execute(f"SELECT {facts} FROM mysql.user WHERE {root}")

    assert found == ["caching_sha2_password", 1, 1, "utf8mb4_0900_ai_ci"]
    assert "ONLY_FULL_GROUP_BY" in str(sql_mode)


@pytest.mark.redis
def test_redis_keeps_acknowledged_writes_after_kill() -> None:
    server = RedisServer()
    try:
        with redis.Redis.from_url(server.url) as client:
            client.set("sellable", 3)
        server.kill()
        server.start()
        with redis.Redis.from_url(server.url) as client:
            assert client.get("sellable") == b"3"
    finally:
        server.remove()

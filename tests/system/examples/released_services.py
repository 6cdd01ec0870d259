"""Builds the services among the examples, and returns the commands that run them.

A case must fit both the last release and the working tree, which becomes the next release.
"""

import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import takewhile
from pathlib import Path
from xml.etree import ElementTree

from tests.sdk.languages import builds, wallet
from tests.support.language_services import build_once
from tests.support.pages import Block, sections
from tests.support.repository import ROOT

EXAMPLES_PAGE = "examples/README.md"
# The guide for Dubbo shows no rows, and no page runs the example in TypeScript.
DUBBO_COMMANDS = """
service account 8083; service storage 8082; service order 8081
buy() {
  curl -sw '\\n' http://127.0.0.1:8081/orders \\
    --json '{"id": '$1', "user": "ada", "item": "tea", "count": '$2'}'
}
show() {
  while trypact tx list --open -o ids | grep -q .; do sleep 1; done
  $mysql -BN dubbo_order -e "SELECT xid, status FROM orders ORDER BY xid"
  $mysql -BN dubbo_storage -e "SELECT 'free', free, 'held', held FROM stock"
  $mysql -BN dubbo_account -e "SELECT 'cents', cents FROM account"
}
buy 1 2; buy 2 50; show
"""
DUBBO_OUTPUT = """
{"decision":"confirm","reason":""}
{"decision":"cancel","reason":"no_money"}
order-1 placed
order-2 cancelled
free 98 held 0
cents 4000
"""
SEATS_COMMANDS = """
POSTGRES=postgresql://postgres@127.0.0.1:5432
psql -q $POSTGRES -c 'CREATE DATABASE seats'
psql -q $POSTGRES/seats <$EXAMPLES/../sdk/go/sql/postgresql.sql >/dev/null
trypact dev >coordinator.log 2>&1 &
PORT=8081 DATABASE_URL=$POSTGRES/seats node $EXAMPLES/typescript/dist/seats.js >seats.log 2>&1 &
until trypact participant list 2>/dev/null | grep -q seats; do kill -0 $!; sleep 1; done

request() {
  curl -s -o /dev/null -w '%{http_code} ' -X $1 $TRYPACT_URL/v1/transactions/$2 --json "$3"
}
seats() { echo '{"action": "seats.book", "payload": {"show": "hamlet", "count": '$1'}}'; }
show() { psql -At $POSTGRES/seats -c 'SELECT free, held FROM shows'; }

request PUT 'paid?until=settled' '{"name": "order", "branches": ['"$(seats 2)"']}'; show
request PUT refused '{"name": "order", "timeout_ms": 600000}' >/dev/null
request PUT refused/branches/few "$(seats 3)"; show
request PUT refused/branches/many "$(seats 501)"
while trypact tx list --open -o ids | grep -q .; do sleep 1; done; show
"""
SEATS_OUTPUT = """
200 498|0
200 495|3
409 498|0
"""
# The READMEs start a checkout in several terminals, and show no rows.
CHECKOUT_START = """
POSTGRES=postgresql://postgres@127.0.0.1:5432
export DATABASE_URL=$POSTGRES/checkout TRYPACT_DATABASE=$POSTGRES/checkout
psql -q $POSTGRES -c 'CREATE DATABASE checkout'
cat $EXAMPLES/../sdk/go/sql/postgresql.sql schema.sql | psql -q $DATABASE_URL >/dev/null
trypact dev >coordinator.log 2>&1 &
await() { until trypact participant list 2>/dev/null | grep -qw $1; do kill -0 $!; sleep 1; done; }
for name in storage account; do
  trypact participant serve $name.toml >$name.log 2>&1 &
  await $name
done
PORT=8081 ORDER_SERVICE >order.log 2>&1 &
await order
"""
CHECKOUT_COMMANDS = """
while trypact tx list --open -o ids | grep -q .; do sleep 1; done
psql -At $DATABASE_URL -c 'SELECT id, xid, cents FROM orders' -c 'TABLE accounts' \\
  -c 'TABLE order_lines ORDER BY item' -c 'TABLE stock ORDER BY item' \\
  -c 'TABLE cart_lines' -c 'TABLE coupons'
"""
CHECKOUT_OUTPUT = """
1|order-ada-tab-1|1620
ada|3380|0
1|cup|1
1|tea|2
cup|9999|0
tea|9998|0
"""
# The guide starts the provider and the shop in terminals of their own, and shows no rows.
PAYMENT_START = """
POSTGRES=postgresql://postgres@127.0.0.1:5432
export DATABASE_URL='postgresql://127.0.0.1:5432/payment?user=postgres'
export SHOP_URL=http://127.0.0.1:8081 PROVIDER_URL=http://127.0.0.1:8082
psql -q $POSTGRES -c 'CREATE DATABASE payment'
cat $EXAMPLES/../sdk/go/sql/postgresql.sql schema.sql | psql -q $DATABASE_URL >/dev/null
trypact dev >coordinator.log 2>&1 &
uvicorn provider:app --port 8082 >provider.log 2>&1 &
until curl -so /dev/null $PROVIDER_URL && trypact tx list &>/dev/null; do kill -0 $!; sleep 1; done
PORT=8081 SHOP_SERVICE >shop.log 2>&1 &
await() { until trypact participant list 2>/dev/null | grep -qw $1; do kill -0 $!; sleep 1; done; }
for name in PARTICIPANTS; do await $name; done
until curl -so /dev/null $SHOP_URL; do kill -0 $!; sleep 1; done
"""
PAYMENT_COMMANDS = """
order 3 tea >/dev/null
curl -s -X DELETE $SHOP_URL/orders/3 -H 'Buyer: 9000'
while trypact tx list --open -o ids | grep -q .; do sleep 1; done
psql -At $DATABASE_URL -c 'SELECT xid, item, state FROM orders ORDER BY xid'
psql -At $DATABASE_URL -c 'TABLE stock ORDER BY item'
for xid in order-9000-1 order-9000-3; do
  curl -s "$PROVIDER_URL/dashboard?xid=$xid" | grep -o '"status":"[a-z]*"'
done
"""
PAYMENT_OUTPUT = """
order-9000-1|tea|paid
order-9000-3|tea|cancelled
cup|0|0
tea|999|0
"status":"paid"
"status":"closed"
"""
AFTER_CHECKOUT_START = """
POSTGRES=postgresql://postgres@127.0.0.1:5432
export DATABASE_URL=$POSTGRES/after_checkout
export SHOP_URL=http://127.0.0.1:8081 PROVIDER_URL=http://127.0.0.1:8082
psql -q $POSTGRES -c 'CREATE DATABASE after_checkout'
cat $EXAMPLES/../sdk/go/sql/postgresql.sql schema.sql | psql -q $DATABASE_URL >/dev/null
trypact dev >coordinator.log 2>&1 &
uvicorn provider:app --port 8082 >provider.log 2>&1 &
until curl -so /dev/null $PROVIDER_URL && trypact tx list &>/dev/null; do kill -0 $!; sleep 1; done
uvicorn app:app --port 8081 >shop.log 2>&1 &
until trypact participant list 2>/dev/null | grep -qw shop; do kill -0 $!; sleep 1; done
until curl -so /dev/null $SHOP_URL; do kill -0 $!; sleep 1; done
"""
AFTER_CHECKOUT_COMMANDS = """
while trypact tx list --open -o ids | grep -q .; do sleep 1; done
psql -At $DATABASE_URL -c 'SELECT xid, state FROM orders ORDER BY xid' \\
  -c 'SELECT state FROM periods' -c 'TABLE stock ORDER BY item'
curl -s $PROVIDER_URL/dashboard | grep -o '"status":"[a-z]*"'
"""
AFTER_CHECKOUT_OUTPUT = """
order-7-1|cancelled
order-7-2|paid
paid
cup|2
tea|998
"status":"closed"
"status":"captured"
"status":"succeeded"
"status":"captured"
"""
STRIPE_COMMANDS = f"""
export STRIPE_URL=http://127.0.0.1:8082 STRIPE_KEY=sk_test_1 STRIPE_WEBHOOK_SECRET=whsec_1
export SHOP_URL=http://127.0.0.1:8081 XDG_CONFIG_HOME=$PWD
trypact dev >coordinator.log 2>&1 &
python {Path(__file__).with_name("stripe_stand_in.py")} 8082 >stripe.log 2>&1 &
until curl -so /dev/null -X POST $STRIPE_URL && trypact tx list &>/dev/null; do
  kill -0 $!; sleep 1
done
uvicorn stripe_app:app --port 8081 >shop.log 2>&1 &
until trypact participant list 2>/dev/null | grep -qw shop; do kill -0 $!; sleep 1; done
until curl -so /dev/null $SHOP_URL; do kill -0 $!; sleep 1; done
for number in 1 2; do
  curl -s -X PUT $SHOP_URL/orders/$number -H 'Buyer: 7' --json '{{"item": "tea"}}' |
    grep -o 'cs_[0-9a-f]*' >session-$number
done
curl -so /dev/null -X POST $STRIPE_URL/test/pay/$(cat session-1)
curl -s -X DELETE $SHOP_URL/orders/2 -H 'Buyer: 7'
while trypact tx list --open -o ids | grep -q .; do sleep 1; done
sqlite3 stripe_shop.db 'SELECT xid, item, state FROM orders ORDER BY xid'
for number in 1 2; do
  curl -s $STRIPE_URL/v1/checkout/sessions/$(cat session-$number) | grep -o '"status": "[a-z]*"'
done
"""
STRIPE_OUTPUT = """
order-7-1|tea|paid
order-7-2|tea|cancelled
"status": "complete"
"status": "expired"
"""


@dataclass(frozen=True)
class Example:
    """One or more services, which run together.

    Attributes:
        folders: its projects in `examples`.
        blocks: returns the commands and their outputs, from a tree with the release's pages.
        markers: the programs that it needs, except for curl.
        databases: those that its commands create.
        main_file: a file in `examples` that a release has only if it has this example. It is needed
            only if the example is newer than its folders.
    """

    folders: tuple[str, ...]
    blocks: Callable[[Path], list[Block]]
    markers: tuple[str, ...]
    databases: tuple[str, ...] = ()
    main_file: str = ""

    def is_among(self, paths: list[str]) -> bool:
        """Return whether the files of a folder `examples` include this example."""
        starts = [self.main_file, *(f"{folder}/" for folder in self.folders)]
        return all(any(path.startswith(start) for path in paths) for start in starts)

    def build(self, tree: Path) -> None:
        """Compile the projects against the libraries in the tree's folder `sdk`."""
        for name in self.folders:
            folder = tree / "examples" / name
            if (folder / "pom.xml").exists():
                _build_java(folder, tree / "sdk/java")
            elif any(folder.glob("*.go")):
                # As `go mod tidy` does, this raises the module's version of Go to the library's.
                builds.go(folder, "build", "-mod=mod")
            elif (folder / "package.json").exists():
                _build_typescript(folder, tree / "sdk/typescript", ROOT / "examples" / name)
            else:
                shutil.copytree(folder, tree, dirs_exist_ok=True)


def _build_typescript(folder: Path, library: Path, installed: Path) -> None:
    if library.resolve() == builds.TS_LIBRARY:
        builds.build_typescript()
    else:
        (library / "node_modules").symlink_to(builds.TS_LIBRARY / "node_modules")
        builds.npm(library, "run", "prepare")
    # The package `trypact` is a relative link, so its copy leads to the library of this tree.
    shutil.copytree(installed / "node_modules", folder / "node_modules", symlinks=True)
    builds.npm(folder, "run", "build")


def _build_java(folder: Path, library: Path) -> None:
    if library.resolve() == wallet.LIBRARY:
        wallet.build()
    else:
        # Both libraries may have the same version, and they share Maven's local repository.
        _set_library_version(library / "pom.xml", f"{_version_of(library)}-released")
        build_once("released-java", lambda: wallet.maven(library, "install", "-Dmaven.test.skip"))
        # The guides extract the fence's SQL from the jar of their own tree.
        wallet.maven(library, "package", "-Dmaven.test.skip")
    _set_library_version(folder / "pom.xml", _version_of(library))
    wallet.maven(folder, "package", "-Dmaven.test.skip")


def _version_of(library: Path) -> str:
    return ElementTree.parse(library / "pom.xml").findtext("{*}version", "")


def _set_library_version(pom: Path, version: str) -> None:
    dependency = r"(<artifactId>trypact</artifactId>\s*<version>)[^<]+"
    text, count = re.subn(dependency, rf"\g<1>{version}", pom.read_text())
    assert count == 1, pom
    pom.write_text(text)


def with_built_jar(blocks: list[Block], tree: Path) -> list[Block]:
    """Return the blocks with the version of the Java library that the tree was built with."""
    jar = f"target/trypact-{_version_of(tree / 'sdk/java')}.jar"
    pattern = re.compile(r"target/trypact-[\d.]+\.jar")
    return [replace(block, text=pattern.sub(jar, block.text)) for block in blocks]


def with_ending(blocks: list[Block], instead_of: str, commands: str, output: str) -> list[Block]:
    """Return the blocks up to a text in their commands, followed by other commands."""
    for at, block in enumerate(blocks):
        start, found, _ = block.text.partition(instead_of)
        if found and block.language == "sh":
            return [*blocks[:at], Block("sh", start + commands), Block("text", output)]
    raise ValueError(f"no command contains {instead_of!r}")


def _commands(tree: Path, heading: str, page: str = EXAMPLES_PAGE) -> list[Block]:
    """Return the blocks that run an example, without those that build or install it."""
    return sections(str(tree / page))[heading][1:]


def _file_blocks(tree: Path) -> list[Block]:
    page = "docs/how-to/declarative-participants.md"
    return _commands(tree, "Example", page)


def _dubbo_blocks(tree: Path) -> list[Block]:
    guide = _commands(tree, "Order on Dubbo")
    return with_ending(guide, "service account", DUBBO_COMMANDS, DUBBO_OUTPUT)


def _fastapi_blocks(tree: Path) -> list[Block]:
    """Return the shop's orders on SQLite, without its tests and its crash."""
    blocks = _commands(tree, "Tea shop in FastAPI and Django")
    before_tests = takewhile(lambda block: not block.text.startswith("pytest"), blocks)
    return [_saving_its_file(block) for block in before_tests]


def _saving_its_file(block: Block) -> Block:
    """Turn code that starts with the path of its file into a command that appends it there."""
    path = re.match(r"# ([\w/]+\.py)\n", block.text)
    return Block("sh", f"cat >>{path[1]} <<'EOF'\n{block.text}EOF\n") if path else block


def _checkout_blocks(language: str, order_service: str, tree: Path) -> list[Block]:
    """Return the orders and the responses of a checkout, followed by the rows."""
    *_, orders, responses = sections(str(tree / EXAMPLES_PAGE))["Checkouts"]
    return [
        Block("sh", CHECKOUT_START.replace("ORDER_SERVICE", order_service)),
        orders,
        responses,
        Block("sh", CHECKOUT_COMMANDS),
        Block("text", CHECKOUT_OUTPUT),
    ]


def _payment_blocks(shop: str, participants: str, tree: Path) -> list[Block]:
    """Return the orders and the responses of the guide, followed by a withdrawal and the rows."""
    guide = sections(str(tree / "docs/how-to/payment-providers.md"))
    *_, orders, responses = guide["Run the example"]
    start = PAYMENT_START.replace("SHOP_SERVICE", shop).replace("PARTICIPANTS", participants)
    return [
        Block("sh", start),
        Block("sh", orders.text.replace("localhost:8000", "$SHOP_URL")),
        responses,
        Block("sh", PAYMENT_COMMANDS),
        Block("text", PAYMENT_OUTPUT),
    ]


def _payment(
    shop: str, *markers: str, folders: tuple[str, ...] = (), participants: str = "shop"
) -> Example:
    return Example(
        folders=("payment", *folders),
        blocks=partial(_payment_blocks, shop, participants),
        markers=(*markers, "postgres"),
        databases=("payment",),
        main_file="payment/schema.sql",
    )


def _after_checkout_blocks(tree: Path) -> list[Block]:
    guide = sections(str(tree / "docs/how-to/after-the-checkout.md"))
    *_, requests, responses = guide["Run the example"]
    return [
        Block("sh", AFTER_CHECKOUT_START),
        Block("sh", requests.text.replace("localhost:8000", "$SHOP_URL")),
        responses,
        Block("sh", AFTER_CHECKOUT_COMMANDS),
        Block("text", AFTER_CHECKOUT_OUTPUT),
    ]


SERVICES = {
    "after-checkout": Example(
        folders=("after_checkout",),
        blocks=_after_checkout_blocks,
        markers=("postgres",),
        databases=("after_checkout",),
    ),
    "stripe-checkout": Example(
        folders=("stripe_checkout",),
        blocks=lambda _: [Block("sh", STRIPE_COMMANDS), Block("text", STRIPE_OUTPUT)],
        markers=("sqlite3",),
    ),
    "file": Example(
        folders=("file",),
        blocks=_file_blocks,
        markers=("sqlite3",),
    ),
    "fastapi": Example(
        folders=("tea_shop",),
        blocks=_fastapi_blocks,
        markers=("sqlite3",),
    ),
    "typescript": Example(
        folders=("typescript",),
        blocks=lambda _: [Block("sh", SEATS_COMMANDS), Block("text", SEATS_OUTPUT)],
        markers=("node", "postgres"),
        databases=("seats",),
    ),
    "go-checkout": Example(
        folders=("checkout", "go/orders"),
        blocks=partial(_checkout_blocks, "go", "$EXAMPLES/go/orders/orders"),
        markers=("go", "postgres"),
        databases=("checkout",),
    ),
    "typescript-checkout": Example(
        folders=("checkout", "typescript/orders"),
        blocks=partial(
            _checkout_blocks, "typescript", "node $EXAMPLES/typescript/orders/dist/main.js"
        ),
        markers=("node", "postgres"),
        databases=("checkout",),
    ),
    # The client `mysql` belongs to MariaDB.
    "spring": Example(
        folders=("java/shop",),
        blocks=lambda tree: _commands(tree, "Shop in Spring"),
        markers=("maven", "mysql", "mariadb"),
        databases=("shop_order", "shop_storage", "shop_account", "shop_test"),
    ),
    "three-languages": Example(
        folders=("java", "go"),
        blocks=lambda tree: _commands(tree, "One transaction in three languages"),
        markers=("maven", "go", "postgres", "mysql", "mariadb"),
        databases=("wallet", "limits"),
    ),
    "dubbo": Example(
        folders=("java/dubbo",),
        blocks=_dubbo_blocks,
        markers=("maven", "mysql", "mariadb", "zookeeper"),
        databases=("dubbo_order", "dubbo_storage", "dubbo_account"),
    ),
    "python-payment": _payment("uvicorn shop:app --port 8081", participants="shop payments"),
    "go-payment": _payment("$EXAMPLES/go/payment/payment", "go", folders=("go/payment",)),
    "java-payment": _payment(
        "java -jar $EXAMPLES/java/payment/target/payment.jar", "maven", folders=("java/payment",)
    ),
    "typescript-payment": _payment(
        "node $EXAMPLES/typescript/dist/payment", "node", folders=("typescript",)
    ),
}

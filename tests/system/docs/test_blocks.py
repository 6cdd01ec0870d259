"""Python code in pages, examples and the shop uses only documented names of trypact."""

import ast
from collections.abc import Iterator

import pytest

from tests.support.pages import Block, shown
from tests.support.repository import python
from tests.support.sdk_reference import exported

pytestmark = pytest.mark.reads_repository


def pages() -> dict[str, list[ast.Module]]:
    """Return the parsed Python blocks of each page."""
    found: dict[str, list[ast.Module]] = {}
    for path, block in shown():
        found.setdefault(path, []).append(parsed(path, block))
    return found


def parsed(path: str, block: Block) -> ast.Module:
    flags = ast.PyCF_ONLY_AST | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    # A page may show a decorator without its class.
    alone = block.text.startswith("@") and block.text.count("\n") == 1
    text = f"{block.text}class Shown: ..." if alone else block.text
    try:
        tree = compile(text, path, "exec", flags, dont_inherit=True)
    except SyntaxError as error:
        pytest.fail(f"{path}: {error.msg}:\n{text}")
    assert isinstance(tree, ast.Module)
    return tree


def missing(tree: ast.Module) -> Iterator[str]:
    """Yield the names of trypact that the code uses and the reference lacks."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and (node.module or "").partition(".")[0] == "trypact":
            taken = [(node.module or "", alias.name) for alias in node.names]
        elif isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names if alias.name.startswith("trypact.")]
            taken = [module.rsplit(".", 1) for module in modules]
        elif isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "trypact":
            taken = [("trypact", node.attr)]
        else:
            continue
        for module, name in taken:
            is_stub = module.startswith("trypact.v1")
            if not (is_stub or name in exported(module) or exported(f"{module}.{name}")):
                yield f"{module}.{name}"


def test_python_blocks_use_documented_names() -> None:
    found = pages()
    undocumented = {path: names for path, trees in found.items() if (names := [*_all(trees)])}

    assert "docs/how-to/participants.md" in found
    assert undocumented == {}


def _all(trees: list[ast.Module]) -> Iterator[str]:
    for tree in trees:
        yield from missing(tree)


@pytest.mark.parametrize("folder", ["examples/", "participants/"])
def test_programs_use_documented_names(folder: str) -> None:
    sources = [source for source in python() if source.path.startswith(folder)]

    assert sources
    assert [(source.path, name) for source in sources for name in missing(source.tree)] == []


def test_name_check_reports_undocumented_names() -> None:
    tree = ast.parse(
        "from trypact import fence\n"
        "from trypact._concurrency.clock import now_us\n"
        "from trypact.fence import OracleFence, RedisFence\n"
        "trypact.Clint\n"
        "trypact.testing.Environment\n"
        "trypact.Client"
    )

    undocumented = [
        "trypact._concurrency.clock.now_us",
        "trypact.fence.OracleFence",
        "trypact.Clint",
    ]
    assert list(missing(tree)) == undocumented
    assert list(missing(ast.parse("import trypact.outbox, trypact._call"))) == ["trypact._call"]

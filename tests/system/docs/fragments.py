"""Finds and runs the code fragments of documentation pages."""

import ast
import inspect
import logging
from typing import Any

import grpc.aio
import sqlalchemy as sa
import structlog
import trypact
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection
from trypact import fence, inbox, outbox

from tests.support.pages import Block, files, sections


def exported(module: Any) -> dict[str, Any]:
    return {name: getattr(module, name) for name in module.__all__}


NAMES = {
    **exported(trypact),
    **exported(fence),
    **exported(inbox),
    **exported(outbox),
    "trypact": trypact,
    "grpc": grpc,
    "logging": logging,
    "structlog": structlog,
    "MetaData": sa.MetaData,
    "Connection": Connection,
    "AsyncConnection": AsyncConnection,
}


def fragments(page: str, heading: str) -> list[str]:
    """Return the Python fragments below a heading of a page."""
    return [block.text for block in sections(page)[heading] if is_fragment(block)]


def is_fragment(block: Block) -> bool:
    return block.language == "python" and not files([block])


async def run(fragment: str, names: dict[str, Any]) -> None:
    """Run a fragment with these global names. It may contain `await`."""
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    waiting = eval(compile(fragment, "<fragment>", "exec", flags, dont_inherit=True), names)
    if inspect.iscoroutine(waiting):
        await waiting

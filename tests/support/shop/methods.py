"""Lists the gRPC methods of the shop."""

from importlib import import_module
from pathlib import Path

import trypact_shop

SHOP = Path(trypact_shop.__path__[0])


def all_methods() -> dict[str, str]:
    """Return the path of each gRPC method of the shop, by its name in the table."""
    modules = (import_module(f"trypact_shop.v1.{p.stem}") for p in (SHOP / "v1").glob("*_pb2.py"))
    return {
        f"{service.name}.{method.name}": f"/{service.full_name}/{method.name}"
        for module in modules
        for service in module.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }

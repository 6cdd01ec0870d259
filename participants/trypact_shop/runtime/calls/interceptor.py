"""The interceptor of the shop's gRPC methods: it checks the caller, and maps errors to statuses.

A method therefore only raises a ShopError, or passes on the error of its database or coordinator.
The SDK creates the server, so the interceptor wraps each method when it is added, and does not
apply to the SDK's own methods.
"""

import logging
from collections.abc import Callable, Sequence
from typing import Any

import grpc
import grpc.aio
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2
from trypact import TrypactError

from trypact_shop.access import RIGHTS
from trypact_shop.contracts.errors import Invalid, NotAnswering, ShopError
from trypact_shop.credentials.keys import Keys
from trypact_shop.runtime.calls.callers import Caller, acting_for
from trypact_shop.runtime.process.service import Servicers

logger = logging.getLogger(__name__)

ERROR_DOMAIN = "shop.trypact"
_PACKAGE = "trypact_shop.v1."


def intercepted(
    servicers: Servicers, keys: Keys, database_error: type[Exception]
) -> Callable[[grpc.aio.Server], None]:
    """Return a function that adds servicers to a server, behind the interceptor.

    Args:
        servicers: each has the name of its service in the proto files.
        keys: authenticate the callers.
        database_error: the base class of the errors of their database; it becomes NotAnswering.
    """

    def add(server: Any) -> None:
        for servicer in servicers:
            name = _PACKAGE + type(servicer).__name__
            service = descriptor_pool.Default().FindServiceByName(name)
            handlers = {
                method.name: _handler(servicer, method, keys, database_error)
                for method in service.methods
            }
            # The asyncio server of grpcio 1.80 ignores registered methods.
            generic = grpc.method_handlers_generic_handler(name, handlers)
            server.add_generic_rpc_handlers([generic])
            server.add_registered_method_handlers(name, handlers)

    return add


def _handler(
    servicer: object, method: MethodDescriptor, keys: Keys, database_error: type[Exception]
) -> Any:
    name, serve = method.full_name.removeprefix(_PACKAGE), getattr(servicer, method.name)

    async def intercept(request: Any, context: Any) -> Any:
        try:
            metadata = dict(context.invocation_metadata())
            caller = Caller.of(keys.caller_of(metadata), metadata)
            caller.check_method(name)
            with acting_for(caller):
                response = await serve(request, context)
            if fields := RIGHTS[caller.sender].reads.get(name):
                _keep_only(response, fields.split())
            return response
        except ShopError as error:
            await _abort(context, error)
        except TrypactError as error:
            await _abort(context, NotAnswering(f"{error}; retry the request"))
        except database_error as error:
            logger.warning("%s failed in the database: %s", name, getattr(error, "orig", error))
            why = f"the database does not respond ({type(error).__name__})"
            await _abort(context, NotAnswering(why))
        except grpc.aio.AioRpcError as error:
            # The status of a call to another service is passed on.
            await context.abort(
                error.code(), error.details() or "", tuple(error.trailing_metadata())
            )

    decode = message_factory.GetMessageClass(method.input_type).FromString
    encode = message_factory.GetMessageClass(method.output_type).SerializeToString
    return grpc.unary_unary_rpc_method_handler(intercept, decode, encode)


def _keep_only(message: Message, paths: Sequence[str]) -> None:
    """Clear all other fields. Unlike those of a FieldMask, paths can lead through lists."""
    for field, value in message.ListFields():
        if field.name in paths:
            continue
        prefix = f"{field.name}."
        inner = [path.removeprefix(prefix) for path in paths if path.startswith(prefix)]
        if not inner:
            message.ClearField(field.name)
            continue
        for each in [value] if isinstance(value, Message) else value:
            _keep_only(each, inner)


async def _abort(context: Any, error: ShopError) -> None:
    """End a call with the status of an error, and with its details as a google.rpc.Status."""
    status = status_pb2.Status(code=error.status.value[0], message=str(error))
    status.details.add().Pack(error_details_pb2.ErrorInfo(reason=error.reason, domain=ERROR_DOMAIN))
    if isinstance(error, Invalid):
        violation = error_details_pb2.BadRequest.FieldViolation(
            field=error.field, description=str(error)
        )
        status.details.add().Pack(error_details_pb2.BadRequest(field_violations=[violation]))
    for_user = error_details_pb2.LocalizedMessage(locale="en", message=error.for_user)
    status.details.add().Pack(for_user)
    details = ("grpc-status-details-bin", status.SerializeToString())
    await context.abort(error.status, str(error), (details,))

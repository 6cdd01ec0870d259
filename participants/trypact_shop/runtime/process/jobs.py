"""The policy for errors of all periodic jobs."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from grpc.aio import AioRpcError
from sqlalchemy.exc import SQLAlchemyError

from trypact_shop.contracts.errors import NotAnswering

logger = logging.getLogger(__name__)


@contextmanager
def logging_errors(job: str) -> Iterator[None]:
    """Log the exception of one round of a job, so that the job continues with its next round."""
    try:
        yield
    except (SQLAlchemyError, AioRpcError, NotAnswering) as error:
        logger.warning("%s will be retried: %s", job, error)
    except Exception:
        logger.exception("%s will be retried after an unexpected error", job)

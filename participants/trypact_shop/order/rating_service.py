"""RatingService: ratings of received goods."""

from sqlalchemy import Engine

from trypact_shop.order import ratings
from trypact_shop.runtime import callers
from trypact_shop.runtime.database import reading
from trypact_shop.runtime.rpc import threaded
from trypact_shop.v1 import rating_pb2, rating_pb2_grpc


class RatingService(rating_pb2_grpc.RatingServiceServicer):
    """Serves proto/trypact_shop/v1/rating.proto."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._reading = reading(engine)

    @threaded
    def RateGoods(self, request: rating_pb2.RateGoodsRequest) -> rating_pb2.RateGoodsResponse:
        """Rate an item of an order, or add a text to its rating."""
        with self._engine.begin() as connection:
            ratings.rate(connection, request.order_id, request.stars, request.text)
        return rating_pb2.RateGoodsResponse()

    @threaded
    def AnswerRating(
        self, request: rating_pb2.AnswerRatingRequest
    ) -> rating_pb2.AnswerRatingResponse:
        """Write the answer of the seller."""
        with self._engine.begin() as connection:
            ratings.answer(connection, request.order_id, request.answer)
        return rating_pb2.AnswerRatingResponse()

    @threaded
    def ListRatings(self, request: rating_pb2.ListRatingsRequest) -> rating_pb2.ListRatingsResponse:
        """Return the newest ratings."""
        with self._reading.connect() as connection:
            return ratings.list_ratings(connection, request.sku_id, callers.current())

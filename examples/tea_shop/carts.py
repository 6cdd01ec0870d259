"""The login and the cart, which do not use trypact."""

from typing import Annotated

from database import Buyer, CartLine, Product, get_session
from fastapi import APIRouter, Depends, HTTPException, Query
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from sqlalchemy import delete, select
from sqlalchemy.ext.asyncio import AsyncSession

router = APIRouter()
RequestSession = Annotated[AsyncSession, Depends(get_session)]
Bearer = Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]
Pieces = Annotated[int, Query(gt=0, le=1000)]


async def sign_in(bearer: Bearer, session: RequestSession) -> Buyer:
    buyer = await session.scalar(select(Buyer).filter_by(token=bearer.credentials))
    if buyer is None:
        raise HTTPException(401)
    return buyer


SignedIn = Annotated[Buyer, Depends(sign_in)]


@router.put("/cart/{sku}", status_code=204)
async def set_line(sku: str, pieces: Pieces, buyer: SignedIn, session: RequestSession) -> None:
    if await session.get(Product, sku) is None:
        raise HTTPException(404)
    await session.execute(delete(CartLine).filter_by(buyer_id=buyer.id, sku=sku))
    session.add(CartLine(buyer_id=buyer.id, sku=sku, pieces=pieces))
    await session.commit()


async def read_cart(session: AsyncSession, buyer: Buyer) -> tuple[dict[str, int], int]:
    """Return the pieces of each product, and their total price."""
    query = select(CartLine.sku, CartLine.pieces, Product.cents).join(Product)
    rows = (await session.execute(query.where(CartLine.buyer_id == buyer.id))).all()
    cents = sum(row.pieces * row.cents for row in rows)
    return {row.sku: row.pieces for row in rows}, cents


async def empty_cart(session: AsyncSession, buyer: Buyer) -> dict[str, int]:
    """Delete the lines of the cart, and return the pieces of each product."""
    lines = delete(CartLine).filter_by(buyer_id=buyer.id)
    rows = await session.execute(lines.returning(CartLine.sku, CartLine.pieces))
    return {row.sku: row.pieces for row in rows}

"""The sample data."""

import pytest
from trypact_shop import seed
from trypact_shop.storefront.filters import picture
from trypact_shop.storefront.site import FOLDER

pytestmark = pytest.mark.long


def test_seed_gives_each_of_the_goods_its_own_picture() -> None:
    paths = [picture(image) for image in ("unknown", *(goods.image for goods in seed.GOODS))]
    drawings = {(FOLDER / path.removeprefix("/")).read_text() for path in paths}

    assert len(drawings) == len(paths)

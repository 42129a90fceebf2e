"""Which names of variables count as a piece of a secret."""

import pytest

from loadbalancer.config.values.masked_names import MASK, find_masks

LINE = "Zx" * 32


@pytest.mark.parametrize(
    ("variables", "masks"),
    [
        ({"KEY": LINE, "OTHER": "1", "abA": ""}, {"abA": MASK}),
        ({"KEY": f"{LINE}\nabA=", "abA": ""}, {"abA": MASK}),
        ({"KEY": "short", "abA": ""}, {}),
        ({"KEY": LINE, "abA": "1", "Auth0Domain": "", "DB_NAME": ""}, {}),
        ({"DB:postgres://u:p@db/shop?sslmode": "require"}, {"DB:postgres://u:p@db/shop?sslmode": "DB:***"}),
        ({"Jwt:Key": "c2VjcmV0==", "Log:Level": ""}, {}),
    ],
)
def test_masks(variables, masks):
    assert find_masks(variables) == masks

"""A site that freezes its token layers must not leave those of the other members of a secure sum unhidden."""

from dataclasses import replace

import pytest
from masked_sums import roster_of, sites_of


@pytest.mark.parametrize(
    ("ranks", "frozen", "is_summed"),
    [
        ([4] * 3, [], True),
        ([4] * 3, [0], False),
        ([4] * 3, [0, 1, 2], True),
        ([4] * 4, [0], False),  # one of the other three may drop out
        ([4] * 6, [0], True),
        ([4] * 6, [0, 1, 2], False),
        ([2] * 5 + [4] * 3, [0], True),
        ([2] * 5 + [4] * 3, [7], False),  # only two would train the upper ranks
    ],
)
def test_token_layers_are_summed_only_if_those_who_train_them_hide_each_other(ranks, frozen, is_summed):
    roster, _ = roster_of(sites_of(ranks))
    members = (replace(member, freezes_token_layers=place in frozen) for place, member in enumerate(roster.members))
    assert replace(roster, members=tuple(members)).sums_token_layers == is_summed

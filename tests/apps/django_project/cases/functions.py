"""`triggered` in pytest's own functions, with pytest-django's marks."""

import pytest
from cases.recorder import orders, rolled_back
from django.db import transaction
from shop.jobs import confirm


@pytest.fixture
def placed():
    confirm.trigger(0)


@pytest.mark.parametrize("order", ["1", " 2"])
def test_without_a_database(placed, order):
    confirm.trigger(int(order))
    assert orders() == [0, int(order)]


@pytest.mark.parametrize(
    "order",
    [
        pytest.param(1, marks=pytest.mark.django_db),
        pytest.param(2, marks=pytest.mark.django_db),
        pytest.param(3, marks=pytest.mark.django_db(transaction=True)),
        pytest.param(4, marks=pytest.mark.django_db(transaction=True)),
    ],
)
def test_with_a_database(placed, order):
    with rolled_back():
        confirm.trigger(-1)
    with transaction.atomic():
        confirm.trigger(order)
    assert orders() == [0, order]

"""The Django recipe ships an order, under pytest-django."""

from shop.jobs import place_order
from shop.models import Order
from worker import app


def test_django(crash, transactional_db):
    with app.testing(crash=crash, broker=app.broker) as test:
        place_order("lamp")
        test.finished()
    assert Order.objects.get().shipped

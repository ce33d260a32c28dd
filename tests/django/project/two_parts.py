"""Uses two parts of one cluster on one thread. `manage.py shell` imports it."""

from django.db import OperationalError, connections, transaction
from django.test import SimpleTestCase
from shop.models import Order

second = Order.objects.using("second")


def write_with_cte():
    connections["second"].cursor().execute("WITH a AS (SELECT 1) DELETE FROM shop_order")


with transaction.atomic():
    second.create(item="before the first query")
    Order.objects.count()
    assert second.count() == 1
    for waits in (second.create, write_with_cte, transaction.atomic("second")(second.count)):
        with SimpleTestCase().assertRaisesMessage(OperationalError, 'on_commit(..., using="default")'):
            waits()
    transaction.on_commit(lambda: second.create(item="after the commit"), using="default")
with transaction.atomic():
    second.create(item="in the next block")
assert second.count() == 3

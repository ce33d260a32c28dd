"""Uses two parts of one cluster on one thread. `manage.py shell` imports it."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from django.db import OperationalError, connections, transaction
from django.db.models import CheckConstraint, Q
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

for first in ("PRAGMA table_info(shop_order)", "SELECT * FROM missing"):
    with transaction.atomic(), connections["default"].cursor() as cursor:
        with suppress(OperationalError):
            cursor.execute(first)
        with SimpleTestCase().assertRaisesMessage(OperationalError, "on_commit"):
            second.create()

with ThreadPoolExecutor(1) as pool:
    wrapper = connections["default"]
    assert pool.submit(lambda: wrapper.cluster).result() is wrapper.cluster

with (
    SimpleTestCase().assertRaisesMessage(OperationalError, "lookaround"),
    wrapper.schema_editor() as editor,
):
    check = CheckConstraint(name="letters", condition=Q(item__regex="^'(?=a)"))
    editor.execute(f"CREATE TABLE checked (item, {check.constraint_sql(Order, editor)})", None)

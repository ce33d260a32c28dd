"""Uses patterns on a cluster without `django_regexp`. `manage.py shell` imports it."""

from django.db import connection, transaction
from django.db.models import CheckConstraint, Q
from shop.models import Order

check = CheckConstraint(name="letters", condition=Q(item__regex=r"^\pL+$"))
with connection.schema_editor() as editor:
    editor.execute(f"CREATE TABLE checked (item, {check.constraint_sql(Order, editor)})", None)
Order.objects.create(item="Zoë")
assert Order.objects.filter(item__iregex="^z").exclude(item__regex="^z").count() == 1
with transaction.atomic():
    assert Order.objects.filter(item__regex=r"^\pL+$").update(has_receipt=True) == 1
with connection.cursor() as cursor:  # SQLite does not look for the function of a generated column that is added
    cursor.execute("ALTER TABLE checked ADD COLUMN is_short AS (django_regexp(item, '__regex', '^.$')) VIRTUAL")
    cursor.execute("INSERT INTO checked VALUES ('a')")
    assert cursor.execute("SELECT is_short FROM checked").fetchall() == [(1,)]

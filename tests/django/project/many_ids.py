"""Queries with one id more than a statement has parameters, and the remedies of the manual."""

import json

import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, connection

MAX_PARAMETERS = 32_766
ids = list(range(1, MAX_PARAMETERS + 2))

with connection.cursor() as cursor:
    cursor.execute("INSERT INTO auth_group (id, name) SELECT value, value FROM json_each(%s)", [json.dumps(ids)])
    cursor.execute("SELECT count(*) FROM auth_group WHERE id IN (SELECT value FROM json_each(%s))", [json.dumps(ids)])
    assert cursor.fetchone() == (len(ids),)

assert Group.objects.filter(id__in=ids[:MAX_PARAMETERS]).count() == MAX_PARAMETERS
with pytest.raises(OperationalError, match="too many SQL variables"):
    Group.objects.filter(id__in=ids).count()
assert Group.objects.filter(id__in=Group.objects.values("id")).count() == len(ids)

groups = Group.objects.prefetch_related("permissions")
with pytest.raises(OperationalError, match="too many SQL variables"):
    list(groups.all())
assert sum(1 for _ in groups.iterator(chunk_size=2000)) == len(ids)

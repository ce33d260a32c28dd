"""The tables of the shop."""

from django.db import models


class Order(models.Model):
    id = models.AutoField(primary_key=True)
    item = models.CharField(max_length=50)
    has_receipt = models.BooleanField(default=False)
    at = models.DateTimeField(auto_now_add=True)

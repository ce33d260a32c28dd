"""The admin, and a view that buys something."""

from django.contrib import admin
from django.http import HttpResponse
from django.urls import path
from shop.models import Order


def order(_request, item):
    from shop.tasks import buy

    buy(item)
    return HttpResponse(str(Order.objects.filter(item=item).count()))


admin.site.register(Order)
urlpatterns = [path("admin/", admin.site.urls), path("buy/<item>", order)]

"""Creates the table of orders, and then changes it, for which SQLite has to copy it."""

from django.db import migrations, models


class Migration(migrations.Migration):
    operations = [
        migrations.CreateModel(
            "Order",
            [
                ("id", models.AutoField(primary_key=True, serialize=False)),
                ("item", models.CharField(max_length=50)),
                ("has_receipt", models.BooleanField(default=False)),
            ],
        ),
        migrations.AddField("Order", "at", models.DateTimeField(auto_now_add=True)),
    ]

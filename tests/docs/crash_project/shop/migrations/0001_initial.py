from django.db import migrations, models

FIELDS = [
    ("id", models.BigAutoField(primary_key=True)),
    ("item", models.TextField()),
    ("shipped", models.BooleanField(default=False)),
]


class Migration(migrations.Migration):
    operations = (migrations.CreateModel("Order", FIELDS),)

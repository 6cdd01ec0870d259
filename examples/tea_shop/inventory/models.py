"""The pieces that are free, and those that are held for undecided orders."""

from django.db import models


class Stock(models.Model):
    sku = models.CharField(max_length=32, unique=True)
    free = models.PositiveIntegerField()
    held = models.PositiveIntegerField(default=0)

from django.db import models


class Order(models.Model):
    email = models.EmailField()
    cents = models.PositiveIntegerField()


class Invoice(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    paid = models.BooleanField(default=False)

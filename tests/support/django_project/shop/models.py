from django.db import models


class Note(models.Model):
    text = models.CharField(max_length=200)
    data = models.JSONField(default=dict)


def texts():
    return list(Note.objects.order_by("id").values_list("text", flat=True))

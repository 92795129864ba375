from django.contrib.contenttypes.models import ContentType
from django.tasks import task


@task
def noop(number):
    pass


@task
def query(number):
    ContentType.objects.filter(pk=number).exists()
